# CI runs these same targets. CARGO_TARGET_DIR is honored.

export TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
DEBUG_DIR := $(TARGET_DIR)/debug
RELEASE := $(TARGET_DIR)/release
# Always select the whole workspace: a subset changes features and rebuilds the dependencies.
WORKSPACE := --workspace --locked
# Selecting an example gives the dependencies the features of `make test`, so both share one build.
export SHARE_TEST_BUILD := --example buy_a_seat
# DEBUG_BUILD=1 runs cluster scenarios on the build of `make test`, which is too slow for their latency bounds.
CLUSTER_TEST = '$(TARGET_DIR)'/$(if $(DEBUG_BUILD),debug,release)/cluster-tests $(NODES:%=--nodes %) $(SHARDS:%=--shards %)
# Names the commit in the version of a release build and in benchmark results. Without .git, pass COMMIT=.
# Edits to the docs do not make it dirty, because each benchmark that publishes makes some.
export COMMIT := $(if $(wildcard .git),$(shell commit=$$(git rev-parse --short=12 HEAD) && \
	{ git diff --quiet HEAD -- ':!README.md' ':!docs' && echo $$commit || echo $$commit.dirty; }))
VERSION = $(shell cargo pkgid | sed 's/.*[#@]//')
BUILD_DEBUG = cargo build $(WORKSPACE) $(SHARE_TEST_BUILD)
LOCAL_BINARY = '$(or $(abspath $(BINARY)),$(DEBUG_DIR)/ticketing)'
# Buyers wait as long as the protocol allows, so that a slow machine fails no call.
DEMO_SALE := sale --connections 24 --lease 10s --wait 255s --failed-at-most 0
export DEMO_SPIKE := $(DEMO_SALE) --choose-again --buyers 100000 --seconds 18 --half-life 12s --events 1 --seats 60000 \
	--hold 300ms --chaos --chaos-at 3s

# Check this before building anything.
$(if $(BINARY),$(if $(filter demo shop cluster-up,$(MAKECMDGOALS)),\
	$(if $(filter ticketing,$(firstword $(shell '$(abspath $(BINARY))' --version 2>/dev/null))),,\
		$(error BINARY=$(BINARY) does not run as ticketing; give the path of a ticketing binary for this machine))))

default_binary := $(RELEASE)/ticketing
local_status := $(if $(INVENTORY),,scripts/local-cluster.sh status)
takes.cluster-down := CARGO_TARGET_DIR
include deploy/Makefile
deploy upgrade: $(if $(BINARY),,build)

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

shop: $(if $(BINARY),,build-debug) ## Run the example web shop (needs Python, nginx and PostgreSQL); PORT=8000 BINARY=PATH
	@exec scripts/python.sh examples/shop/launch.py $(LOCAL_BINARY) $(PORT:%=--port %)

test: ## Run every test that needs neither root nor extra packages
	cargo test $(WORKSPACE) --no-fail-fast

build: ## Build optimized ticketing and loadgen binaries
	scripts/cargo-release.sh build --workspace --bin ticketing --bin loadgen
	@ln -sf loadgen '$(RELEASE)'/ticketing-loadgen

dist: ## Build the archive, Debian package, image and libraries in target/dist; ONLY='archive go' ARCH= BINARY=PATH TAG=
	@scripts/dist.sh

build-debug:
	$(BUILD_DEBUG) --bin ticketing

cluster-up: $(if $(BINARY),,build-debug) ## Start three local nodes on ports 5225, 6225 and 7225 upwards; BINARY=PATH
	@scripts/local-cluster.sh up $(LOCAL_BINARY)

cluster-status: ## Show the local cluster

cluster-down: ## Stop the local cluster and delete its data
	@scripts/local-cluster.sh down

## Development

lint: ## Check formatting, clippy, rustdoc and, if cargo-deny is installed, the dependencies
	cargo fmt --all --check
	cargo clippy $(WORKSPACE) --all-targets -- -D warnings
	@$(MAKE) --no-print-directory rustdoc
	$(if $(shell cargo deny --version 2>/dev/null),cargo deny $(WORKSPACE) check licenses sources bans,\
		@echo 'skipped the dependency checks: cargo-deny is not installed')

rustdoc:
	RUSTDOCFLAGS='-D warnings' cargo doc $(WORKSPACE) --no-deps --quiet

docs: ## Build the documentation site in target/docs/site, and check its links (needs mdbook and lychee)
	@scripts/docs.sh

audit: ## Check the dependencies for security advisories (needs cargo-deny and the network)
	cargo deny $(WORKSPACE) check advisories

verify: lint ## Lint and run the quick tests; never edits files
	cargo test $(WORKSPACE) --lib $(patsubst %,--test %,locks protocol raftlog repository rooms)
	cargo test $(WORKSPACE) --doc

fix: ## Apply clippy's fixes, format, regenerate the config reference, then verify
	@scripts/fix.sh
	@$(MAKE) --no-print-directory verify

test-clients: ## Test the client libraries (needs their toolchains); CLIENT='go java' STEPS= ONLY= BINARY=PATH
	@scripts/test-clients.sh

test-all: ## Run every test (root, extra packages, an idle machine); ONLY='step step' LIST=1 FRESH=1
	@scripts/test-all.sh

fixtures: ## Record this version's data directories and peer traffic in tests/fixtures
	$(if $(shell git tag --list v$(VERSION)),$(error $(VERSION) is released and keeps its fixtures; raise the version))
	FIXTURE='$(CURDIR)'/tests/fixtures/$(VERSION).tar.gz cargo test $(WORKSPACE) --test server fixtures::record -- --ignored

coverage: ## Measure test coverage of the shard, replica and log (needs cargo-llvm-cov)
	@scripts/coverage.sh

screenshot: ## Regenerate the screenshots in docs/images (needs chromium-driver and the proxies)
	@scripts/system-test.sh dashboard charts_a_sale
	cp '$(TARGET_DIR)'/tmp/screenshots/readme.png docs/images/dashboard.png
	@scripts/system-test.sh waiting-page
	cp '$(TARGET_DIR)'/tmp/screenshots/waiting-page.png docs/images/

## Fault testing (docs/internals/testing.md)

sim: ## Replay one simulation with SEED=n, or run COUNT=200 seeds starting at FROM=n
	@scripts/system-test.sh sim

sim-mutants: ## Check that the simulator catches every injected bug; ONLY=name
	@scripts/system-test.sh sim-mutants

fuzz: ## Run each fuzz target for FUZZ_SECONDS=60
	@scripts/fuzz.sh

powercut: ## Simulate power loss under load (root); ROUNDS=50 SEED=7
	@scripts/system-test.sh powercut

failover: ## Measure stalls, failed calls and order across faults (root); ROUNDS=50 FAULTS=a,b NODES=3 ARGS=
	@$(MAKE) --no-print-directory cluster-test SCENARIO='failover --rounds $(or $(ROUNDS),50) $(FAULTS:%=--faults %)'

soak: ## Inject random faults under load (root); MINUTES=10 SEED=n SETS=1
	@$(MAKE) --no-print-directory cluster-test \
		SCENARIO="chaos --seconds $$(($(or $(MINUTES),10) * 60)) --seed $(or $(SEED),$$(date +%s)) $(if $(SETS),--sets)"

cluster-test: ## Run SCENARIO=name on real processes (root), or list the scenarios; NODES=3 SHARDS=n ARGS=
	$(if $(DEBUG_BUILD),$(BUILD_DEBUG),scripts/cargo-release.sh build --workspace) --bin ticketing --bin loadgen --bin cluster-tests
	@sync --file-system '$(TARGET_DIR)' # The writeback of a build would stall the nodes' syncs.
	$(CLUSTER_TEST) $(or $(SCENARIO),--help) $(ARGS)

system-test: ## Run a SUITE=name that is slow or needs extra packages, or list the suites
	@scripts/system-test.sh $(SUITE)

## Benchmarks (docs/reference/benchmarks.md)

bench: ## Run SUITE=cost, throughput, rooms or pretix; ARGS=
	@scripts/bench.sh $(or $(SUITE),cost) $(ARGS)

compare: build ## Compare with Redis, PostgreSQL, etcd and ZooKeeper; ARGS=--publish also updates the docs
	@scripts/bench.sh compare $(ARGS)
