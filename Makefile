# Build, test and release tasks. `make` lists them.
#
# `make test` installs the tools it needs into BBQ_TOOLS, which all checkouts share. Each tool's directory is named after
# a checksum of its pinned version in tools/. V=1 shows all output.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help

CACHE_HOME := $(or $(XDG_CACHE_HOME),$(if $(HOME),$(HOME)/.cache,$(CURDIR)/.tools))
BBQ_TOOLS ?= $(CACHE_HOME)/bbq-tools
pin = $(shell cat $(addprefix tools/,$(1)) | cksum | cut -d ' ' -f 1)

BUF := $(BBQ_TOOLS)/buf-$(call pin,package-lock.json)/bin/buf
GRPCURL := $(BBQ_TOOLS)/grpcurl-$(call pin,go.mod go.sum)/bin/grpcurl
CARGO_DENY := $(BBQ_TOOLS)/cargo-deny-$(call pin,requirements.txt)/bin/cargo-deny
PROMTOOL := $(BBQ_TOOLS)/promtool-system/bin/promtool
ENVOY := $(BBQ_TOOLS)/envoy-$(call pin,envoy.txt)/bin/envoy
HELM := $(BBQ_TOOLS)/helm-$(call pin,helm.txt)/bin/helm
VALIDATE := $(BBQ_TOOLS)/kubernetes-validate-$(call pin,kubernetes-validate.txt)/bin/kubernetes-validate

# Tests that run these tools read their paths from the environment.
export BBQ_TEST_BUF := $(BUF)
export BBQ_TEST_GRPCURL := $(GRPCURL)
export BBQ_TEST_PROMTOOL := $(PROMTOOL)
# Incremental compilation slows the first build. `make check` and plain `cargo test`, which follow an edit, keep it.
export CARGO_INCREMENTAL ?= 0
# Most tests wait for a server or a disk half of their time.
export RUST_TEST_THREADS ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 2)))

PEERS_NATS := $(BBQ_TOOLS)/nats-server-$(shell cat benches/peers/nats/go.mod benches/peers/nats/go.sum | cksum | cut -d ' ' -f 1)

SHA256SUM = $(if $(shell command -v sha256sum),sha256sum,shasum -a 256)
STEP := @tools/step
# The store's fault-injection tests take over a minute, so only `make test` runs them.
SLOW_UNIT_TESTS := backup compaction corruption crash faults
SKIP_SLOW_TESTS := $(addprefix --skip=,$(shell grep '^[a-z]' tests/slow.txt))
CLIPPY := cargo clippy --locked --workspace --all-targets -- -D warnings
# A check that cannot run on this machine appends a line to this file, which `make test` prints at the end.
export BBQ_NOTICES := $(CURDIR)/target/notices.txt
# Prefix for a command: prints BBQ_NOTICES after it, even if it fails.
NOTED := mkdir -p target; rm -f "$$BBQ_NOTICES"; trap 'if [ -s "$$BBQ_NOTICES" ]; then printf "\nNOT RUN on this machine:\n"; cat "$$BBQ_NOTICES"; fi' EXIT;
# Rounds of kill -9 and recovery in `make soak`, of power cuts in `make powerloss`, and seeds of `make sim`.
ROUNDS ?= 500
# Minutes under churn in `make soak`.
MINUTES ?= 30
# The first seed of `make sim` (1), and that of `make powerloss` (random).
SEED ?=
# `make cluster-test` damages each file in every way (full), or in one (short).
WALK ?= full
# Tests that `make test-full` leaves out, as parts of their names.
SKIP ?=
# The scenarios of `make test-network`, as beginnings of their names, and its round trip in milliseconds (20).
SCENARIOS ?= all
RTT ?=
# Flags of `make bench-peers`; PEERS=--help lists them.
PEERS ?=
# Flags of `make bench-applications`; APPLICATIONS=--help lists them.
APPLICATIONS ?=
# The clients of `make test-sqs`: directories of tests/sqs/clients. All without names.
SQS ?=
# Seconds for each target of `make fuzz`, and which of them; all without names.
TIME ?= 60
TARGETS ?=
# A server to test, such as that of `make release`. The long runs then need no release build of their own.
BINARY ?=
RELEASE_BINARY = $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/bbq)
DEBUG_BINARY = $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/debug/bbq)
WITH_BINARY = $(if $(BINARY),BBQ_BINARY=$(abspath $(BINARY)))
LONG_TEST = BBQ_ACCEPTANCE=1 $(WITH_BINARY) cargo test --locked --workspace $(if $(BINARY),,--release) --test suite -- --nocapture

.PHONY: help check demo crash-test reference test-release test test-languages test-full test-clients test-network packages packages-server acceptance test-deploy test-sqs generate released lint soak powerloss cluster-test sim hostile fuzz bench bench-network bench-idle bench-peers bench-applications bench-flow-control bench-sqs pictures build release sbom checksums fmt tools clean

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):[^#]*## \(.*\)/make \1	\2/p' Makefile | expand -t 18

demo: $(if $(BINARY),,build) ## Run three nodes and a small shop until Ctrl+C; needs Python and Node.js
	$(STEP) 'install the shop' examples/shop/install target/demo
	@exec target/demo/venv/bin/python target/demo/demo.py $(RELEASE_BINARY)

crash-test: $(if $(BINARY),,build) ## Kill workers and servers under BBQ and Celery for five minutes, and count lost and doubled jobs; needs Redis
	$(STEP) 'install Celery' benches/applications/install target/applications python
	@exec target/applications/python/venv/bin/python -B tests/crash $(RELEASE_BINARY)

check: CARGO_INCREMENTAL = 1
check: ## The quick check after an edit: format, lints and unit tests; needs only Rust
	$(STEP) 'format: Rust' cargo fmt --all --check
	$(STEP) 'lint: Rust' $(CLIPPY)
	$(STEP) 'unit tests' cargo test --locked --workspace --lib -- $(SLOW_UNIT_TESTS:%=--skip tests::%::)

test: tools ## A small case of every kind of test; CI runs this, test-languages and lint
	$(STEP) 'build the tests' cargo test --locked --workspace --no-run
	$(STEP) 'reference pages' tools/reference $(DEBUG_BINARY) $(BUF) --check
	@$(NOTED) $(WITH_BINARY) tools/step 'tests' cargo test --locked --workspace --no-fail-fast -- $(SKIP_SLOW_TESTS); \
	tools/step 'stored data, tutorial' tests/release/run $(DEBUG_BINARY) --quick
	@printf 'ok      all of make test       %7s\n' "$$(($$(date +%s) - $(STARTED)))s"
	@echo 'Not included: `make test-languages` (Go, TypeScript, Java), `make lint`, and the slow tests of `make acceptance`.'

test-languages: tools ## Repeat the client tests of `make test` in Go, TypeScript and Java
	@$(NOTED) BBQ_CLIENTS_ONLY=go,typescript,java $(WITH_BINARY) \
		tools/step 'Go, TypeScript, Java' cargo test --locked --workspace --test suite -- clients:: --skip the_readme_examples $(SKIP_SLOW_TESTS)

test-full: tools $(ENVOY) ## All tests but test-network, with all repetitions; also each client's package with the newest dependencies, and workers behind Envoy
	@$(NOTED) BBQ_ACCEPTANCE=1 BBQ_CLIENTS_DEPENDENCIES=newest BBQ_CLIENTS_ENVOY=$(ENVOY) $(WITH_BINARY) \
		tools/step 'all tests' cargo test --locked --workspace --no-fail-fast -- --skip clients::network:: $(SKIP:%=--skip %)

test-clients: tools ## Run every client, transport and scenario at full size
	$(STEP) 'examples: packages' clients/examples/install
	@$(NOTED) BBQ_CLIENTS=full BBQ_ACCEPTANCE=1 $(WITH_BINARY) cargo test --locked --workspace --test suite -- --nocapture clients:: --skip clients::network::; \
	tools/step 'C++: generated client' cargo test --locked --test other_languages

test-network: ## Every client on a bad network, with the time goals; SCENARIOS=mtu,slow for some, RTT=100 ms; needs root
	@$(NOTED) BBQ_ACCEPTANCE=1 BBQ_NETWORK=$(SCENARIOS) $(if $(RTT),BBQ_NETWORK_RTT_MS=$(RTT)) \
		$(WITH_BINARY) cargo test --locked --workspace --test suite -- --nocapture clients::network::

packages: packages-server ## Build the packages of the clients and of the server in target/packages
	@export BBQ_CLIENTS_TARGET=$(CURDIR)/target/clients; for package in clients/*/package; do \
	client=$$(dirname $$package); out=target/packages/$$(basename $$client); rm -rf $$out; \
	tools/step "package: $$(basename $$client)" bash -c "$$client/conformance/prepare && $$package $$out" || exit 1; done

packages-server: $(if $(BINARY),,build) ## Build only the server's Debian package, tarball and wheel; needs Python, objdump and dpkg-deb
	$(STEP) 'Python tools' env BBQ_CLIENTS_TARGET=$(CURDIR)/target/clients clients/python/conformance/prepare
	@rm -rf target/packages/server
	$(STEP) 'package: server' tools/package-server $(RELEASE_BINARY) target/packages/server

acceptance: ## The slow runs: test-full, test-network, test-deploy, test-sqs, test-release and a short cluster-test
	@$(MAKE) test-full SKIP=cluster::every_file
	@$(MAKE) test-network
	@$(MAKE) test-deploy
	@$(MAKE) test-sqs
	@$(MAKE) test-release
	@$(MAKE) cluster-test ROUNDS=50 WALK=short BINARY=$(DEBUG_BINARY)

test-deploy: $(ENVOY) $(HELM) $(VALIDATE) ## Check deploy/: the chart, rolling restarts, Envoy, the systemd unit
	$(if $(BINARY),,$(STEP) 'build' cargo build --locked --bin bbq)
	$(STEP) 'Python client' env BBQ_CLIENTS_TARGET=$(CURDIR)/target/clients clients/python/conformance/prepare
	@PATH="$(CURDIR)/target/clients/python/venv/bin:$(dir $(ENVOY)):$(dir $(HELM)):$(dir $(VALIDATE)):$$PATH" \
		PYTHONPATH=$(dir $(VALIDATE)).. deploy/check $(DEBUG_BINARY)

test-sqs: ## Run real SQS clients, such as Celery, Spring and OpenTofu; SQS='celery spring' for some; needs root
	$(if $(BINARY),,$(STEP) 'build' cargo build --locked --bin bbq)
	@$(NOTED) BBQ_ACCEPTANCE=1 tests/sqs/run $(DEBUG_BINARY) $(SQS)

test-release: ## Install and start the server's packages, and run the demo, the guides and an upgrade from BBQ_PREVIOUS_BINARY; needs PostgreSQL and dpkg
	$(if $(BINARY),,$(STEP) 'build' cargo build --locked --bin bbq)
	@$(NOTED) tests/release/run $(DEBUG_BINARY)

reference: $(BUF) ## Generate docs/api.md and docs/cli.md again
	$(if $(BINARY),,$(STEP) 'build' cargo build --locked --bin bbq)
	tools/reference $(DEBUG_BINARY) $(BUF)

generate: $(BUF) ## Generate the clients' code from proto/ again
	@for template in clients/*/buf.gen.yaml; do language=$$(basename $$(dirname $$template)); \
	BBQ_CLIENTS_TARGET=$(CURDIR)/target/clients clients/$$language/conformance/prepare || echo 'it may build once its code is generated'; \
	clients/generate $$language || exit 1; done

lint: $(BUF) $(CARGO_DENY) ## Check formats, lints, licences, advisories and API compatibility
	$(STEP) 'format: Rust' cargo fmt --all --check
	$(STEP) 'format: proto' $(BUF) format --diff --exit-code proto
	$(STEP) 'lint: proto' $(BUF) lint proto
	$(STEP) 'API as released' $(BUF) breaking proto --against proto/released.binpb
	$(STEP) 'licences, sources' $(CARGO_DENY) --locked --workspace check bans licenses sources
	@tools/advisories $(CARGO_DENY)
	$(STEP) 'lint: Go' clients/go/lint
	$(STEP) 'lint: Python' clients/python/lint
	$(STEP) 'lint: Rust' $(CLIPPY)

soak: tools ## ROUNDS=500 rounds of kill -9 and MINUTES=30 of churn, against the release build
	@$(NOTED) BBQ_SOAK_ROUNDS=$(ROUNDS) BBQ_SOAK_MINUTES=$(MINUTES) BBQ_SOAK_CHART=$(CURDIR)/docs/soak.svg \
		$(LONG_TEST) kills:: soak::

powerloss: ## ROUNDS=500 power cuts below the release build, on a FUSE disk that drops unsynced writes; needs root and /dev/fuse
	@$(NOTED) BBQ_POWERLOSS_ROUNDS=$(ROUNDS) $(if $(SEED),BBQ_POWERLOSS_SEED=$(SEED)) \
		$(LONG_TEST) powerloss::

cluster-test: ROUNDS = 200
cluster-test: tools ## Three and five nodes: ROUNDS=200 faults of nodes, networks and disks, then damage to every file; needs root
	@$(NOTED) BBQ_CLUSTER_ROUNDS=$(ROUNDS) $(LONG_TEST) powerloss::cluster
	BBQ_CLUSTER_WALK=$(WALK) $(LONG_TEST) cluster::every_file

sim: ## Simulate seeds of broker, engine and store: the first is SEED=1, and ROUNDS=500 of them
	BBQ_SIM_SEED=$(or $(SEED),1) BBQ_SIM_ROUNDS=$(ROUNDS) \
		$(LONG_TEST) simulation::

hostile: ## The attacks of tests/hostile/ ten times as long, against the release build
	BBQ_HOSTILE=full $(LONG_TEST) hostile::

fuzz: ## Fuzz the parsers of untrusted input, TIME=60 seconds each; TARGETS='entries frames' for some
	tools/fuzz $(TIME) $(TARGETS)

bench: ## Measure the release build
	cargo bench --locked --workspace

bench-network: $(if $(BINARY),,build) ## Compare HTTP/3 and HTTP/2 on links with delay and loss, and write docs/network.svg; needs root
	@$(NOTED) BBQ_BINARY=$(abspath $(RELEASE_BINARY)) BBQ_NETWORK_CHART=$(CURDIR)/docs/network.svg \
		cargo test --locked --workspace --test suite -- --nocapture bench_network::

bench-idle: $(if $(BINARY),,build) ## Measure the server's CPU time for 10,000 idle HTTP/3 workers, with and without probes
	$(abspath $(RELEASE_BINARY)) bench idle
	BBQ_QUIC__PROBE_INTERVAL_MS=3600000 $(abspath $(RELEASE_BINARY)) bench idle

bench-peers: $(if $(BINARY),,release) ## Measure the build of `make release` beside other queues and write docs/benchmarks.md, then without PEERS also bench-applications; needs Debian's packages of them
	$(STEP) 'peers: servers' benches/peers/install $(PEERS_NATS)
	$(STEP) 'peers: driver' cargo build --locked --release --manifest-path benches/peers/Cargo.toml --target-dir target/peers
	target/peers/release/bbq-peers --bbq $(or $(BINARY),target/packages/bbq) --nats-server $(PEERS_NATS)/bin/nats-server $(PEERS)
	$(if $(PEERS),,@$(MAKE) bench-applications BINARY=$(or $(BINARY),target/packages/bbq))

bench-applications: $(if $(BINARY),,release) ## Measure the Node.js, Python and Go clients beside those languages' job queues and write docs/benchmarks-applications.md; needs Redis and PostgreSQL
	$(STEP) 'applications: tests' python3 -B -m unittest discover benches/applications/driver
	$(STEP) 'applications: programs' benches/applications/install target/applications
	BBQ_TOOLS=$(BBQ_TOOLS) python3 -B benches/applications/driver --bbq $(or $(BINARY),target/packages/bbq) $(APPLICATIONS)

bench-flow-control: $(if $(BINARY),,build) ## Measure fairness, a rate limit, schedules and a circuit breaker at full size
	$(STEP) 'Python client' env BBQ_CLIENTS_TARGET=$(CURDIR)/target/clients clients/python/conformance/prepare
	BBQ_BINARY=$(abspath $(RELEASE_BINARY)) PYTHONPATH=tests/sqs target/clients/python/venv/bin/python -B benches/flow_control.py

bench-sqs: $(if $(BINARY),,build) ## Measure the SQS endpoint beside ElasticMQ; needs root, Go, Java and Maven
	benches/sqs/run $(RELEASE_BINARY)

pictures: ## Regenerate the screenshots in docs/web.md
	BBQ_PICTURES=$(CURDIR)/docs cargo test --locked --test suite browser::the_web_page_passes

build: ## The release binary, target/release/bbq
	@BBQ_TOOLS=$(BBQ_TOOLS) tools/provenance record $(or $(CARGO_TARGET_DIR),target)/release/bbq cargo build --locked --release

release: ## The binary to publish, target/packages/bbq: with LTO and PGO, with SBOM and checksums
	@BBQ_TOOLS=$(BBQ_TOOLS) tools/provenance record target/packages/bbq tools/release target/packages/bbq
	@$(MAKE) checksums

sbom: ## Write the software bill of materials to target/packages/bbq.cdx.json
	@mkdir -p target/packages
	$(STEP) 'SBOM' bash -c 'tools/sbom >target/packages/bbq.cdx.json'

checksums: sbom ## Write target/packages/SHA256SUMS for all files there
	@cd target/packages; find * -type f ! -name SHA256SUMS -exec $(SHA256SUM) {} + | LC_ALL=C sort -k 2 >SHA256SUMS

released: $(BUF) ## Record the API and data directories of `make release`, which later versions must stay compatible with
	$(BUF) build proto --exclude-source-info -o proto/released.binpb
	BBQ_BINARY=$(abspath $(or $(BINARY),target/packages/bbq)) target/clients/python/venv/bin/python -B tests/release/test_stored.py

fmt: $(BUF) ## Format Rust and proto files in place
	cargo fmt --all
	$(BUF) format --write proto

tools: $(BUF) $(GRPCURL) $(PROMTOOL) ## Fetch buf, grpcurl and promtool, which tests run

clean: ## Remove what was built here (the tools stay in BBQ_TOOLS)
	cargo clean

$(BUF) $(GRPCURL) $(PROMTOOL) $(CARGO_DENY) $(ENVOY) $(HELM) $(VALIDATE):
	$(STEP) 'tool: $(@F)' tools/install $(@F) $(@:/bin/$(@F)=)

STARTED := $(shell date +%s)
