# The test suites are in tests/suites.mk. CARGO_TARGET_DIR is honored.

SHELL := bash
.SHELLFLAGS := -e -o pipefail -c

export TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))

# Check the machine before a build that takes minutes. A build for other hosts does not have to run here.
runs_nodes := $(filter demo test verify cluster-up $(if $(BINARY),,shop),$(MAKECMDGOALS))
compiles := $(runs_nodes) $(filter build deploy upgrade $(if $(BINARY)$(ONLY),,dist),$(MAKECMDGOALS))
lacks := $(if $(strip $(compiles)),\
	$(shell TARGET_DIR='$(TARGET_DIR)' bash scripts/check-machine.sh $(if $(runs_nodes),run,build)))
# make appends its own full stop.
$(if $(strip $(lacks)),$(error $(subst .@,,$(strip $(lacks))@)))

DEBUG_DIR := $(TARGET_DIR)/debug
RELEASE := $(TARGET_DIR)/release
# Always select the whole workspace: a subset changes features and rebuilds the dependencies.
WORKSPACE := --workspace --locked
# Selecting an example gives the dependencies the features of `make test`, so both share one build.
export SHARE_TEST_BUILD := --example buy_a_seat
scenario = '$(RELEASE)'/cluster-tests $(NODES:%=--nodes %) $(SHARDS:%=--shards %)
# The writeback of a build would stall the nodes' syncs.
sync_builds = @sync --file-system '$(TARGET_DIR)'
# Names the commit in the version of a release build and in benchmark results. Without .git, pass COMMIT=.
# Edits to the docs do not make it dirty, because each benchmark that publishes makes some.
export COMMIT := $(if $(wildcard .git),$(shell commit=$$(git rev-parse --short=12 HEAD) && \
	{ git diff --quiet HEAD -- ':!README.md' ':!docs' && echo $$commit || echo $$commit.dirty; }),$(COMMIT))
VERSION = $(shell cargo pkgid | sed 's/.*[#@]//')
BUILD_DEBUG = cargo build $(WORKSPACE) $(SHARE_TEST_BUILD)
LOCAL_BINARY = '$(or $(abspath $(BINARY)),$(DEBUG_DIR)/ticketing)'
local_build := $(if $(BINARY),,build-debug)
# Buyers wait as long as the protocol allows, so that a slow machine fails no call.
DEMO_SALE := sale --connections 24 --lease 10s --wait 255s --failed-at-most 0
DEMO_SPIKE := $(DEMO_SALE) --choose-again --buyers 100000 --seconds 18 --half-life 12s --events 1 --seats 60000 \
	--hold 300ms --chaos --chaos-at 3s

# Check this before building anything.
$(if $(BINARY),$(if $(filter demo shop cluster-up,$(MAKECMDGOALS)),\
	$(if $(filter ticketing,$(firstword $(shell '$(abspath $(BINARY))' --version 2>/dev/null))),,\
		$(error BINARY=$(BINARY) does not run as ticketing; give the path of a ticketing binary for this machine))))

own_binary := $(RELEASE)/ticketing
local_cluster := '$(TARGET_DIR)'/cluster
local_status := $(if $(INVENTORY),,test -e $(local_cluster) || { echo 'there is no local cluster; run make cluster-up'; exit 1; }; \
	$(local_cluster)/ticketing status --dir $(local_cluster))
takes.cluster-down := CARGO_TARGET_DIR
include deploy/Makefile
include tests/runner.mk
# Check this before building anything.
needs.fixtures := $(filter-out prometheus,$(hosts_needs))
$(if $(filter fixtures,$(MAKECMDGOALS)),\
	$(if $(filter $(VERSION),$(shell cut -d ' ' -f 1 tests/releases.txt)),\
		$(error $(VERSION) is released and keeps its fixtures; raise the version))\
	$(if $(call missing,fixtures),$(error fixtures $(call unmet,fixtures))))
deploy upgrade: build
# These may be urgent, so they use the binary of the last build.
rolling-restart rollback replace-node $(if $(INVENTORY),cluster-status): $(if $(wildcard $(own_binary)),,build)

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

## Getting started

demo: ## Run a ticket sale on three local nodes and kill the leader in it; BINARY=PATH
	@rm -f '$(TARGET_DIR)'/demo.html '$(TARGET_DIR)'/demo-sold-out.html
	$(BUILD_DEBUG) --bin loadgen $(if $(BINARY),,--bin ticketing)
	@printf '\nFirst, a short sale of unnumbered seats, all under one lock.\n'
	@exec '$(DEBUG_DIR)'/loadgen $(DEMO_SALE) --stock 200 --buyers 20000 --seconds 2 --hold 15ms \
		--local-cluster $(LOCAL_BINARY) --html '$(TARGET_DIR)'/demo-sold-out.html
	@printf '\nNow the main sale. Each seat has its own lock, and the leader will be killed.\n'
	@exec '$(DEBUG_DIR)'/loadgen $(DEMO_SPIKE) --local-cluster $(LOCAL_BINARY) --html '$(TARGET_DIR)'/demo.html

shop: $(local_build) ## Run the example web shop (needs Python, nginx and PostgreSQL); PORT=8000 BINARY=PATH
	@exec scripts/python.sh examples/shop/launch.py $(LOCAL_BINARY) $(PORT:%=--port %)

test: ## Run the quick tests, which need only what the README lists
	cargo test $(WORKSPACE) --no-fail-fast

build: ## Build optimized ticketing and loadgen binaries
	scripts/cargo-release.sh build --workspace --bin ticketing --bin loadgen
	@ln -sf loadgen '$(RELEASE)'/ticketing-loadgen

dist: ## Build the archive, Debian package, image and libraries in target/dist; ONLY='archive go' ARCH= BINARY=PATH TAG=
	@scripts/dist.sh

cluster-up: $(local_build) ## Start three local nodes on ports 5225 to 5227, which cluster-status shows; BINARY=PATH
	$(BUILD_DEBUG) --bin local-cluster
	@'$(DEBUG_DIR)'/local-cluster up $(local_cluster) $(LOCAL_BINARY)

cluster-down: ## Stop the local cluster and delete its data
	@test -x '$(DEBUG_DIR)'/local-cluster || $(BUILD_DEBUG) --bin local-cluster
	@'$(DEBUG_DIR)'/local-cluster down $(local_cluster)

## Development

docs: ## Build the documentation site in target/docs/site, and check its links
	@scripts/docs.sh

verify: lint ## Lint and run the unit tests; never edits files
	cargo test $(WORKSPACE) --lib $(patsubst %,--test %,locks protocol raftlog repository rooms)
	cargo test $(WORKSPACE) --doc

fix: ## Apply clippy's fixes, format, regenerate the config reference, then verify
	@scripts/fix.sh
	@$(MAKE) --no-print-directory verify

fixtures: $(local_build) format-fixtures ## Record this version's files in tests/fixtures (root); BINARY=PATH
	scripts/fixtures.sh $(LOCAL_BINARY)

format-fixtures: ## Pin the bytes of each format version that has no file in tests/fixtures/formats yet
	RECORD_FORMATS=1 cargo test $(WORKSPACE) --test repository formats::

screenshot: ## Regenerate the screenshots in docs/images from the browser suites
	$(MAKE) dashboard waiting-page
	cp '$(TARGET_DIR)'/tmp/screenshots/readme.png docs/images/dashboard.png
	cp '$(TARGET_DIR)'/tmp/screenshots/waiting-page.png docs/images/

cluster-test: build-scenarios ## Run one fault SCENARIO=name (root), or list the scenarios; NODES=3 SHARDS=n ARGS=
	$(scenario) $(or $(SCENARIO),--help) $(ARGS)

## Benchmarks (docs/reference/benchmarks.md)

bench: ## Run SUITE=cost, throughput, libraries, rooms or pretix; ARGS=
	@scripts/bench.sh $(or $(SUITE),cost) $(ARGS)

compare: build ## Install Redis, PostgreSQL, etcd and ZooKeeper in target/, and compare with them; ARGS=--help
	@scripts/bench.sh compare $(ARGS)

# The builds that the suites share.

build-debug:
	$(BUILD_DEBUG) --bin ticketing --bin loadgen

build-faults: build-debug
	$(BUILD_DEBUG) --bin cluster-tests --bin ticketing-powercut
	$(sync_builds)

build-scenarios:
	scripts/cargo-release.sh build --workspace --bin ticketing --bin loadgen --bin cluster-tests
	$(sync_builds)

rustdoc:
	RUSTDOCFLAGS='-D warnings' cargo doc $(WORKSPACE) --no-deps --quiet
