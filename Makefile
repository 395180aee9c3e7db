# The tasks that need more than Cargo. `make` lists them; `cargo run` and `cargo test` need none of them.
#
# A target installs the tools it needs into BBQ_TOOLS, which all checkouts share. Each tool's directory is named after
# a checksum of its pinned version in tools/. V=1 shows all output.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help

# A server to test, such as that of `make release`, in place of the one that the target would build.
BINARY ?=
# Limits `make test-faults`, `make test-interop` and `make test-deploy` to the tests that have this in their names.
ONLY ?=
# Rounds of kill -9 and recovery in `make soak`, of power cuts in `make powerloss`, and seeds of `make sim`.
ROUNDS ?= 500
# Minutes under churn in `make soak`.
MINUTES ?= 30
# The first seed of `make sim` (1), and that of `make powerloss` and `make cluster-test` (random).
SEED ?=
# `make cluster-test` damages each file in every way (full), or in one (short).
WALK ?= full
# The scenarios of `make test-network`, as beginnings of their names, and its round trip in milliseconds (20).
SCENARIOS ?= all
RTT ?=
# The clients of `make test-sqs`: directories of tests/sqs/clients. All without names.
SQS ?=
# Seconds for each target of `make fuzz`, and which of them; all without names.
TIME ?= 60
TARGETS ?=
# The runs of `make long-runs`; all without names.
RUNS ?=
# The clients that `make packages` builds beside the server. CLIENTS= builds none.
CLIENTS ?= java python rust typescript

CACHE_HOME := $(or $(XDG_CACHE_HOME),$(if $(HOME),$(HOME)/.cache,$(CURDIR)/.tools))
export BBQ_TOOLS ?= $(CACHE_HOME)/bbq-tools
pin = $(shell cat $(addprefix tools/,$(1)) | cksum | cut -d ' ' -f 1)

ACTIONLINT := $(BBQ_TOOLS)/actionlint-$(call pin,actionlint.txt)/bin/actionlint
BUF := $(BBQ_TOOLS)/buf-$(call pin,package-lock.json)/bin/buf
GRPCURL := $(BBQ_TOOLS)/grpcurl-$(call pin,go.mod go.sum)/bin/grpcurl
CARGO_DENY := $(BBQ_TOOLS)/cargo-deny-$(call pin,requirements.txt)/bin/cargo-deny
PROMTOOL := $(BBQ_TOOLS)/promtool-system/bin/promtool
NGINX := $(BBQ_TOOLS)/nginx-system/bin/nginx
ENVOY := $(BBQ_TOOLS)/envoy-$(call pin,envoy.txt)/bin/envoy
HELM := $(BBQ_TOOLS)/helm-$(call pin,helm.txt)/bin/helm
VALIDATE := $(BBQ_TOOLS)/kubernetes-validate-$(call pin,kubernetes-validate.txt)/bin/kubernetes-validate
ZENSICAL := $(BBQ_TOOLS)/zensical-$(call pin,zensical.txt)/bin/zensical
JAVA_FORMAT := $(BBQ_TOOLS)/google-java-format-$(call pin,google-java-format.txt)/bin/google-java-format
PRETTIER := $(BBQ_TOOLS)/prettier-$(call pin,prettier/package-lock.json)/bin/prettier
RUFF := $(BBQ_TOOLS)/ruff-$(call pin,ruff.txt)/bin/ruff
FORMATTERS := $(BUF) $(JAVA_FORMAT) $(PRETTIER) $(RUFF)
CHECKSTYLE := $(BBQ_TOOLS)/checkstyle-$(call pin,checkstyle/checksums.sha256)/bin/checkstyle
OXLINT := $(BBQ_TOOLS)/oxlint-$(call pin,oxlint/package-lock.json)/bin/oxlint
SHELLCHECK := $(BBQ_TOOLS)/shellcheck-$(call pin,shellcheck.txt)/bin/shellcheck
STATICCHECK := $(BBQ_TOOLS)/staticcheck-$(call pin,staticcheck/go.mod staticcheck/go.sum)/bin/staticcheck
LINTERS := $(CHECKSTYLE) $(OXLINT) $(RUFF) $(SHELLCHECK) $(STATICCHECK)

# The commit of 0.1.0, which has no tag.
FIRST_RELEASE := 9b647a830fdc5911a8dac2a98f6ecf0f55a85f5e

# Tests that run these tools read their paths from the environment.
export BBQ_TEST_BUF := $(BUF)
export BBQ_TEST_ENVOY := $(ENVOY)
export BBQ_TEST_GRPCURL := $(GRPCURL)
export BBQ_TEST_NGINX := $(NGINX)
export BBQ_TEST_PROMTOOL := $(PROMTOOL)

STEP := @tools/step
TARGET := $(or $(CARGO_TARGET_DIR),target)
DEBUG_BINARY := $(abspath $(or $(BINARY),$(TARGET)/debug/bbq))
RELEASE_BINARY := $(abspath $(or $(BINARY),$(TARGET)/release/bbq))
PUBLISHED_BINARY := $(abspath $(or $(BINARY),target/packages/bbq))
PREPARE := env BBQ_CLIENTS_TARGET=$(CURDIR)/target/clients
SCENARIOS_BINARY := $(abspath $(TARGET)/debug/bbq-scenarios)
# The selected packages decide the features of the dependencies. These are close to those of `cargo test`, so most of its build is reused.
PACKAGES := --locked --workspace --exclude bbq-benches
TEST := env BBQ_BINARY=$(DEBUG_BINARY) BBQ_TEST_SCENARIOS=$(SCENARIOS_BINARY) cargo test
# Each of these tests runs many servers and clients. Six at once starve each other past their deadlines.
INTEROP := $(TEST) $(PACKAGES) --test interop -- --test-threads 4 --skip ::slow::
# These run apart from the clients' scenarios, which have deadlines. Each Chromium has a session of its own, and Linux
# gives every session an equal share of the CPU (sched_autogroup_enabled), so all other tests together would get a third.
HEAVY_TESTS := browser:: tools:: generated_code
# The long runs optimise the harness too, or it would take the CPU from the server. It does not link the server.
# Selecting both packages lets them share their dependencies.
OPTIMISED_TEST := BBQ_ACCEPTANCE=1 cargo test --locked --release --package bbq-faults --package bbq-simulation
LONG_RUN := BBQ_BINARY=$(RELEASE_BINARY) $(OPTIMISED_TEST) --test faults -- --nocapture

.PHONY: help demo docs format lint lint-new history check-frozen check-advisories check-macos check-workflows generate generate-clients journal test-faults test-interop test-full test-network test-deploy test-sqs \
	test-release test-packages test-upgrade sim powerloss cluster-test soak hostile fuzz crash-test profile release long-runs packages client-packages released stored FORCE

help:
	@sed -n 's/^\([a-z%-]*\):[^#]*## \(.*\)/make \1	\2/p' Makefile | sed 's/-%/-NAME/' | expand -t 19

demo: $(RELEASE_BINARY) ## Run three nodes and a small shop until Ctrl+C; needs Python and Node.js
	$(STEP) 'install the shop' examples/shop/install target/demo
	@exec target/demo/venv/bin/python target/demo/demo.py $(RELEASE_BINARY)

docs: $(ZENSICAL) ## Build the documentation site, with the clients' API references, in target/docs; needs Python, Node.js, Go, Java and Maven
	$(STEP) 'site' tools/docs $(ZENSICAL)
	@echo 'To read and search it at http://localhost:8000, run: python3 -m http.server --bind localhost --directory target/docs'

# Checks and generated files

format: $(FORMATTERS) ## Format the sources in all languages; needs Go, Node.js, Python, Java and Maven
	@tools/format write $(FORMATTERS)

lint: history $(FORMATTERS) $(CARGO_DENY) ## Check formats, lints, licences and API compatibility
	$(STEP) 'formats' tools/format check $(FORMATTERS)
	$(STEP) 'lint: proto' $(BUF) lint proto
	$(STEP) 'API as released' $(BUF) breaking proto --against proto/released.binpb
	$(STEP) 'API check' tests/api-check $(BUF)
	$(STEP) 'lock file: fuzz' cargo update --workspace --locked --manifest-path fuzz/Cargo.toml
	$(STEP) 'shared build' tools/check-features
	$(STEP) 'licences, sources' $(CARGO_DENY) --locked --workspace check bans licenses sources
	$(STEP) 'lint: Go' clients/go/lint
	$(STEP) 'lint: Python' clients/python/lint $(FIRST_RELEASE)
	$(STEP) 'lint: Rust' cargo clippy --locked --workspace --all-targets -- -D warnings

lint-new: history $(LINTERS) ## Lint the files that 0.1.0 does not have, and check their types; needs Go, Node.js, Python, Java, Maven and micromamba
	$(STEP) 'lint: new files' $(PREPARE) tools/lint-new $(FIRST_RELEASE) $(LINTERS)

check-frozen: history ## Check that no stored journal or data directory has changed since it was committed
	$(STEP) 'frozen samples' tools/check-frozen $(FIRST_RELEASE) crates/broker/journals tests/release/stored

history:
	@git merge-base --is-ancestor $(FIRST_RELEASE) HEAD || \
	{ echo 'this check needs the git history back to 0.1.0; in a shallow clone, run `git fetch --unshallow`' >&2; exit 1; }

check-advisories: $(CARGO_DENY) ## Check the crates against the RustSec advisories; needs their database from GitHub
	@tools/advisories $(CARGO_DENY)

check-macos: ## Check that the server compiles for macOS
	$(STEP) 'check: macOS' tools/check-macos

check-workflows: $(ACTIONLINT) ## Check .github/workflows with actionlint; needs micromamba or Go
	$(STEP) 'check: workflows' $(ACTIONLINT) .github/workflows/*.yml

generate: generate-clients $(DEBUG_BINARY) ## Format proto/, and generate the clients' code, docs/reference/api.md and docs/reference/cli.md again
	tools/reference $(DEBUG_BINARY) $(BUF)

generate-clients: $(BUF)
	$(BUF) format --write proto
	@for template in clients/*/buf.gen.yaml; do language=$$(basename $$(dirname $$template)); \
	$(PREPARE) clients/$$language/conformance/prepare || echo 'it may build once its code is generated'; \
	clients/generate $$language || exit 1; done

journal: ## Record the stored journal of the newest cluster version in crates/broker/journals; never overwrites one
	@# A history is named after its test's thread, and with one thread all tests run on `main`.
	BBQ_RECORD_JOURNAL=$$(mktemp -d) && export BBQ_RECORD_JOURNAL && trap 'rm -r "$$BBQ_RECORD_JOURNAL"' EXIT && \
		cargo test --locked --lib -- --test-threads 2 scripts:: && cargo test --locked --lib -- stored_journals::

# Tests that `cargo test` leaves out

test-faults: $(DEBUG_BINARY) ## Short runs of power cuts, kills, full disks and hostile clients; needs root and /dev/fuse
	$(STEP) 'faults' $(TEST) $(PACKAGES) --test faults -- --skip ::slow:: $(or $(ONLY),--skip powerloss::cluster::)
ifeq ($(ONLY),)
	@# Alone, because unoptimised nodes that share two cores with other loads keep losing their leader.
	$(STEP) 'cluster faults' $(TEST) $(PACKAGES) --test faults -- --skip ::slow:: powerloss::cluster::
	@# Repeating the unit tests of bbq costs less than compiling the harness's dependencies with other features.
	$(STEP) 'history checker' cargo test --locked --package bbq-harness --package bbq --lib
endif

test-interop: $(DEBUG_BINARY) $(SCENARIOS_BINARY) $(BUF) $(GRPCURL) $(PROMTOOL) $(NGINX) $(ENVOY) ## The five clients, the web page and third-party tools; needs root, Go, Node.js, Python, Java and Maven
	$(STEP) 'Debian packages' clients/examples/install
ifneq ($(ONLY),)
	$(STEP) 'interop' $(INTEROP) $(ONLY)
else
	$(STEP) 'web page, tools' $(INTEROP) $(HEAVY_TESTS)
	$(STEP) 'clients' $(INTEROP) $(addprefix --skip ,$(HEAVY_TESTS))
	$(STEP) 'SQS: boto3' env SQS_TESTS='test_messages test_fifo Encryption Signatures' SQS_REPEATED_TESTS=Batches \
		tests/sqs/run $(DEBUG_BINARY) boto3
	$(STEP) 'reference pages' tools/reference $(DEBUG_BINARY) $(BUF) --check
	$(STEP) 'stored data, guides' tests/release/run $(DEBUG_BINARY) --quick
endif

test-full: $(DEBUG_BINARY) $(SCENARIOS_BINARY) $(BUF) $(GRPCURL) $(PROMTOOL) $(NGINX) $(ENVOY) ## test-interop, `cargo test` without the simulation, and test-faults, at full size and with their slow tests; ONLY=clients:: for some
	$(STEP) 'Debian packages' clients/examples/install
	$(STEP) 'interop' env BBQ_ACCEPTANCE=1 BBQ_CLIENTS=full BBQ_CLIENTS_DEPENDENCIES=newest BBQ_CLIENTS_ENVOY=$(ENVOY) \
		$(TEST) $(PACKAGES) --test interop -- --test-threads 2 --skip clients::network:: $(ONLY)
	@# `make sim` runs the simulation at full size, optimised and with more seeds.
	$(STEP) 'server, faults' env BBQ_ACCEPTANCE=1 $(TEST) $(PACKAGES) --exclude bbq-interop --exclude bbq-simulation --no-fail-fast -- --skip upgrade::slow:: $(ONLY)

test-network: $(DEBUG_BINARY) ## Every client on a bad network, with the time goals; SCENARIOS=mtu,slow for some, RTT=100 ms; needs root
	BBQ_ACCEPTANCE=1 BBQ_NETWORK=$(SCENARIOS) $(if $(RTT),BBQ_NETWORK_RTT_MS=$(RTT)) \
		$(TEST) $(PACKAGES) --test interop -- --nocapture clients::network::

test-deploy: $(RELEASE_BINARY) $(ENVOY) $(GRPCURL) $(HELM) $(VALIDATE) $(PROMTOOL) ## Run deploy/ on real Kubernetes, Consul, Envoy, Docker and systemd; ONLY=kubernetes for some; needs root, cgroup v1, micromamba and BBQ_PREVIOUS_BINARY
	$(STEP) 'Python client' $(PREPARE) clients/python/conformance/prepare
	@# The systemd check builds the packages without a network, and they hold the crates' licences.
	$(STEP) 'crates' cargo fetch --locked
	@PATH="$(CURDIR)/target/clients/python/venv/bin:$(dir $(ENVOY)):$(dir $(GRPCURL)):$(dir $(HELM)):$(dir $(VALIDATE)):$(dir $(PROMTOOL)):$$PATH" \
		PYTHONPATH=$(dir $(VALIDATE)).. deploy/check $(RELEASE_BINARY) $(ONLY)

test-sqs: $(DEBUG_BINARY) ## Run real SQS clients, such as Celery, Spring and OpenTofu; SQS='celery spring' for some; needs root
	@BBQ_ACCEPTANCE=1 tests/sqs/run $(DEBUG_BINARY) $(SQS)

test-release: $(DEBUG_BINARY) $(BUF) $(GRPCURL) $(ENVOY) ## Install and start the server's packages, and run the demo, the guides and an upgrade from BBQ_PREVIOUS_BINARY; needs root, Go, PostgreSQL and dpkg
	@BBQ_ACCEPTANCE=1 tests/release/run $(DEBUG_BINARY)

test-packages: ## Check the server that `make packages` has packed, and run the quick start on it under QEMU with glibc 2.17; needs micromamba, and qemu-user or root
	@tests/packages/run target/packages/server

# Long runs, on the release build

sim: ## Simulate seeds of broker, engine and store: the first is SEED=1, and ROUNDS=500 of them
	BBQ_SIM_SEED=$(or $(SEED),1) BBQ_SIM_ROUNDS=$(ROUNDS) $(OPTIMISED_TEST) --test simulation -- --nocapture

powerloss: $(RELEASE_BINARY) ## ROUNDS=500 power cuts, on a FUSE disk that drops unsynced writes; needs root and /dev/fuse
	BBQ_POWERLOSS_ROUNDS=$(ROUNDS) $(if $(SEED),BBQ_POWERLOSS_SEED=$(SEED)) $(LONG_RUN) powerloss::

cluster-test: ROUNDS = 200
cluster-test: $(RELEASE_BINARY) ## Three and five nodes: damage to every file, then ROUNDS=200 faults of nodes, networks and disks; needs root and /dev/fuse
	BBQ_CLUSTER_WALK=$(WALK) $(if $(SEED),BBQ_CLUSTER_SEED=$(SEED)) $(LONG_RUN) every_file::
	BBQ_CLUSTER_ROUNDS=$(ROUNDS) $(if $(SEED),BBQ_CLUSTER_SEED=$(SEED)) $(LONG_RUN) powerloss::cluster

test-upgrade: PREVIOUS_CLIENTS = $(abspath $(BBQ_PREVIOUS_CHECKOUT))/target/clients
test-upgrade: $(RELEASE_BINARY) ## Upgrade a cluster under load from BBQ_PREVIOUS_BINARY, with kills, snapshots and rollbacks, and with the clients of BBQ_PREVIOUS_CHECKOUT; needs Python, Node.js, Go, Java and Maven
	@[ -f "$(BBQ_PREVIOUS_BINARY)" ] || { echo 'set BBQ_PREVIOUS_BINARY to the binary of the previous release' >&2; exit 1; }
	@[ -d "$(BBQ_PREVIOUS_CHECKOUT)/clients" ] || { echo 'set BBQ_PREVIOUS_CHECKOUT to a checkout of the previous release' >&2; exit 1; }
	@for language in python typescript go java; do tools/step "previous: $$language" \
	env BBQ_CLIENTS_TARGET=$(PREVIOUS_CLIENTS) $(BBQ_PREVIOUS_CHECKOUT)/clients/$$language/conformance/prepare; done
	$(STEP) 'previous clients' env BBQ_BINARY=$(RELEASE_BINARY) $(PREVIOUS_CLIENTS)/python/venv/bin/python -B -m pytest \
		-q --tb=short -p no:cacheprovider -o tmp_path_retention_policy=failed tests/release/test_previous_clients.py
	$(LONG_RUN) upgrade::

soak: $(RELEASE_BINARY) ## ROUNDS=500 rounds of kill -9 and MINUTES=30 of churn
	BBQ_SOAK_ROUNDS=$(ROUNDS) BBQ_SOAK_MINUTES=$(MINUTES) BBQ_SOAK_CHART=$(CURDIR)/docs/images/soak.svg $(LONG_RUN) kills:: soak::

hostile: $(RELEASE_BINARY) ## All attacks of tests/faults/hostile/, ten times as long
	BBQ_HOSTILE=full $(LONG_RUN) hostile::

fuzz: ## Fuzz the parsers of untrusted input, TIME=60 seconds each; TARGETS='entries guard' for some
	tools/fuzz $(TIME) $(TARGETS)

crash-test: $(RELEASE_BINARY) ## Kill workers and servers under BBQ and Celery for five minutes, and count lost and doubled jobs; needs Redis
	$(STEP) 'install Celery' benches/applications/install target/applications python
	@exec target/applications/python/venv/bin/python -B tests/crash $(RELEASE_BINARY)

bench-%: FORCE ## Run a benchmark on the binary of `make release`; `make bench-help` lists them
	@benches/run $* $(if $(BINARY),$(RELEASE_BINARY))

# Releases; see docs/internals/releasing.md

profile: ## Record the profile with which `make release` optimises, in tools/profiles; needs Python with pip, and curl
	@tools/release --profile

release: $(PUBLISHED_BINARY) ## The binary for production, target/packages/bbq: with LTO and PGO, with SBOM and checksums; needs Python with pip, and curl
	$(STEP) 'SBOM, checksums' tools/checksums

long-runs: ## Do and record each long run that the binary of `make release` has not passed; RUNS='sim soak' for some; needs BBQ_PREVIOUS_BINARY and BBQ_PREVIOUS_CHECKOUT
	@tools/release --check
	@$(MAKE) $(PUBLISHED_BINARY)
	@tools/long-runs run $(PUBLISHED_BINARY) $(RUNS)

packages: $(PUBLISHED_BINARY) client-packages ## Pack the binary of `make release`, and build the clients' packages, in target/packages; needs Linux, readelf and dpkg-deb
	$(STEP) 'Python tools' $(PREPARE) clients/python/conformance/prepare
	@rm -rf target/packages/server
	$(STEP) 'package: server' tools/package-server $(PUBLISHED_BINARY) target/packages/server
	$(STEP) 'SBOM, checksums' tools/checksums

client-packages:
	@for client in $(CLIENTS); do rm -rf target/packages/$$client; tools/step "package: $$client" $(PREPARE) \
	bash -c "clients/$$client/conformance/prepare && clients/$$client/package target/packages/$$client"; done

released: $(BUF) ## Record the stable API, which later releases must support; refuses an API that breaks the recorded API
	$(BUF) breaking proto --against proto/released.binpb
	tools/stable-api $(BUF) proto proto/released.binpb

stored: $(DEBUG_BINARY) ## Record the data directories of the newest cluster version in tests/release/stored; never overwrites one
	$(STEP) 'Python client' $(PREPARE) clients/python/conformance/prepare
	BBQ_BINARY=$(DEBUG_BINARY) target/clients/python/venv/bin/python -B tests/release/test_stored.py

# Files that the targets need

ifeq ($(BINARY),)
$(DEBUG_BINARY): FORCE
	$(STEP) 'build' cargo build --locked --bin bbq

$(RELEASE_BINARY): FORCE
	@tools/provenance record $@ cargo build --locked --release --no-default-features --bin bbq

# This build always starts afresh, so a binary of the committed sources is kept.
$(PUBLISHED_BINARY): FORCE
	@tools/provenance check $@ >/dev/null 2>&1 || tools/provenance record $@ tools/release $@
endif

$(SCENARIOS_BINARY): FORCE
	$(STEP) 'build: interop' cargo build $(PACKAGES) --bin bbq-scenarios --test interop

$(ACTIONLINT) $(BUF) $(GRPCURL) $(PROMTOOL) $(NGINX) $(CARGO_DENY) $(ENVOY) $(HELM) $(VALIDATE) $(ZENSICAL) $(JAVA_FORMAT) $(PRETTIER) $(LINTERS):
	$(STEP) 'tool: $(@F)' tools/install $(@F) $(@:/bin/$(@F)=)
