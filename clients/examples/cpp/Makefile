# Builds bbq_example: the client generated from proto/, and the program beside this file.
#
# Debian: g++ make pkg-config protobuf-compiler protobuf-compiler-grpc libprotobuf-dev libgrpc++-dev

HERE := $(patsubst %/,%,$(dir $(abspath $(lastword $(MAKEFILE_LIST)))))
ROOT := $(abspath $(HERE)/../../..)
OUT ?= $(ROOT)/target/examples-cpp

PROTO := $(wildcard $(ROOT)/proto/bbq/v1/*.proto)
SOURCES := $(foreach name,$(basename $(notdir $(PROTO))),bbq/v1/$(name).pb.cc bbq/v1/$(name).grpc.pb.cc)
OBJECTS := $(addprefix $(OUT)/,$(SOURCES:.cc=.o)) $(OUT)/bbq_example.o

CXXFLAGS ?= -O1
# -Wno-cpp: Debian's Abseil includes <ciso646>, about which libstdc++ has a #warning.
CXXFLAGS += -std=c++23 -Wall -Wextra -Wno-unused-parameter -Wno-cpp -I$(OUT) $(shell pkg-config --cflags grpc++ protobuf)

$(OUT)/bbq_example: $(OBJECTS)
	$(CXX) -o $@ $^ $(shell pkg-config --libs grpc++ protobuf)

$(OUT)/bbq_example.o: $(HERE)/bbq_example.cc $(OUT)/generated
	$(CXX) $(CXXFLAGS) -c -o $@ $<

$(OUT)/%.o: $(OUT)/generated
	$(CXX) $(CXXFLAGS) -c -o $@ $(@:.o=.cc)

$(OUT)/generated: $(PROTO) $(ROOT)/tools/generate-client
	$(ROOT)/tools/generate-client cpp $(OUT) >/dev/null
	touch $@
