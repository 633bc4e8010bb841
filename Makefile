# The commands that people type; CI calls the same ones.
# CARGO_TARGET_DIR is honoured.

CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)
RELEASE := $(TARGET)/release

# Coverage-guided fuzzing on stable Rust: libFuzzer's instrumentation is a pass of LLVM.
FUZZ_FLAGS := -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
	-Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
	-Cllvm-args=-sanitizer-coverage-pc-table -Ccodegen-units=1 --cfg fuzzing
FUZZ_HOST := $(shell rustc -vV | sed -n 's/^host: //p')
FUZZ_SECONDS ?= 60

.PHONY: help demo build test verify lints reference fix quick-tests bench raft-step micro micro-quick growth crowds bounds fuzz powercut powercut-quick powercut-nosync sim sim-quick sim-builds sim-mutants coverage release bench-cluster failover soak identity rotation calm replace disks full leases line diverged peer-port held cluster-quick cluster-up cluster-down cluster-status client-cancel client-cpu set-cost fencing compare page-test alerts-test deploy rolling-restart upgrade rollback replace-node deploy-quick deploy-test inventory-named upgrade-formats alerts-live page-cost

help:
	@echo 'make demo      a ticket sale on a cluster of three on this machine, whose leader dies half-way'
	@echo 'make test      every test that needs only Rust, as an ordinary user'
	@echo 'make verify    formatting, lints, the quick tests; edits nothing; make lints: without the tests'
	@echo 'make fix       the same, and edits what can be fixed by itself'
	@echo 'make crowds    10,000 clients after one key, with 5,000 strangers beside them'
	@echo 'make bounds    the crowds; memory and idle time, measured at full size'
	@echo 'make micro     what the parts cost by themselves; the consensus role alone, which must pass 1,000,000 commands/s'
	@echo 'make bench     a slice of these; then the published load against this server and a bare ceiling, by turns; one hot key'
	@echo 'make growth    throughput and p99 against keys, waiters, connections, shards and the age of the log; plots'
	@echo 'make bench-cluster  the same load against clusters of three on this machine'
	@echo 'make raft-step what a step of the Raft core costs'
	@echo 'make fuzz      each fuzz target for FUZZ_SECONDS (60)'
	@echo 'make powercut  power cuts under load on a disk that forgets (root); SEED=n CUTS=n'
	@echo 'make powercut-nosync  the same without syncs: succeeds when that is found out'
	@echo 'make sim       whole clusters in virtual time; SEED=n tells one run, COUNT=n runs many'
	@echo 'make sim-builds  that a seed has the same run in a debug and in a release build'
	@echo 'make sim-mutants  mistakes made on purpose, and which checker finds each'
	@echo 'make cluster-up / cluster-status / cluster-down  a cluster of three on this machine'
	@echo 'make failover  how long nobody is granted anything when a cluster loses its leader (root); ROUNDS=n'
	@echo 'make soak      a cluster under load while nodes are killed, cut off, replaced (root); MINUTES=n NODES=n SHARDS=n SEED=n SETS=1'
	@echo 'make identity  nodes that are not who they say are refused (root); make rotation: tokens and certificates changed under load'
	@echo 'make calm      nobody is elected under full load (root); MINUTES=n'
	@echo 'make replace   a follower and the leader are replaced under full load; make disks: theirs hang and are slow (root)'
	@echo 'make leases    100,000 leases that end in the same second, clocks that jump, a storm of elections (root, libfaketime)'
	@echo 'make line      the leader dies with 10,000 waiters in line; make diverged: a node that holds other locks (root)'
	@echo 'make full      no node ends over a full disk, and none fills the disk of another (root)'
	@echo 'make held      100,000 held locks go over in snapshots; make peer-port: strangers on the peer ports (root)'
	@echo 'make upgrade-formats  nodes go from the formats of before to the newest, back and on again, under load (root); OLDER=PATH'
	@echo 'make coverage  which regions of the Raft core and of recovery the tests run; needs llvm-cov'
	@echo 'make client-cancel  100,000 acquires of the Rust client cancelled at random instants; make client-cpu: its CPU time a pair'
	@echo 'make set-cost  what a set of four keys costs against a single key'
	@echo 'make deploy INVENTORY=FILE  a cluster on 3 or 5 hosts, over ssh (docs/guide/deploying.md); DRY_RUN=1 only says what it would do'
	@echo 'make rolling-restart / upgrade / rollback / cluster-status INVENTORY=FILE  one node after the other; BINARY=PATH'
	@echo 'make replace-node INVENTORY=FILE SLOT=K HOST=H  a new node in the place of one that is gone'
	@echo 'make deploy-quick  what decides in deployments; make deploy-test  all of that on hosts that it makes itself (root, systemd, openssh-server)'
	@echo 'make fencing   a seat sale on PostgreSQL with stopped holders and server kills; needs postgresql'
	@echo 'make compare   the same load against etcd, ZooKeeper, Redis and PostgreSQL, by turns; needs their Debian packages'
	@echo 'make page-test the page of the admin address in Chromium; needs chromium and chromium-driver; make alerts-test: the alert rules (prometheus)'
	@echo 'make alerts-live  each alert fires on a real cluster, and the dashboard is answered (root, prometheus)'
	@echo 'make page-cost what the page and scrapes cost clients; needs chromium and chromium-driver'
	@echo 'make build     the server, optimised'

# A sale on three nodes in a temporary folder. It fails if a promise is broken, or if nobody is served for longer than
# DEMO_GAP_MS when the leader is killed. The lease is short, since a lock that the dead leader granted without being able
# to say so stays taken until its lease is over.
DEMO_GAP_MS ?= 1000
# What it needs and no more; nothing where `make release` has built all there is.
DEMO_BUILD ?= $(CARGO) build --release --locked --package ticketing@0.1.0 --package ticketing-loadgen --bins

demo:
	$(DEMO_BUILD)
	@exec $(RELEASE)/loadgen sale --local-cluster $(RELEASE)/ticketing --buyers 10000 --seconds 20 --hold 20 \
		--wait 3 --lease 4 --chaos --gap-at-most $(DEMO_GAP_MS) --html $(TARGET)/demo.html

build:
	$(CARGO) build --release --bin ticketing

# The benches come with it, so that they and the programs are one build (see DEBUG_BINS).
release:
	$(CARGO) build --release --locked --workspace --bins --bench micro --bench consensus

# Every test: the pure parts, the log, the real binary with real clients.
test:
	$(CARGO) test --workspace --locked

# Which features the dependencies have follows from what is selected: only the whole workspace with a test among it
# gives them those that `make test` has built them with.
DEBUG_BINS = $(CARGO) build --workspace --locked --test architecture --bin ticketing

# Those whose names only one package has.
QUICK_TESTS := architecture documents api_document handshake hostile peer peer_document roundtrip \
	crashes folder scenarios

quick-tests:
	$(CARGO) test --workspace --locked --lib --bins $(QUICK_TESTS:%=--test %)
	$(CARGO) test --workspace --locked --doc

lints:
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --workspace --no-deps --locked --quiet

verify: lints quick-tests

# docs/reference/configuration.md anew, from what the program prints.
reference:
	@{ printf '%s\n\n' '# The configuration file' \
		'Made by `make reference` from what `ticketing check-config --reference` prints.'; \
		printf '%s\n' '```toml'; $(CARGO) run --quiet --locked --bin ticketing -- check-config --reference; \
		printf '%s\n' '```'; } > docs/reference/configuration.md.new
	@mv docs/reference/configuration.md.new docs/reference/configuration.md

fix:
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(MAKE) --no-print-directory verify

# Each target for FUZZ_SECONDS, from its corpus; a finding stays under fuzz/artifacts.
fuzz:
	cd fuzz && CARGO_TARGET_DIR=$(abspath $(TARGET))/fuzz RUSTFLAGS='$(FUZZ_FLAGS)' \
		$(CARGO) build --release --locked --target $(FUZZ_HOST)
	@for target in frames log peer snapshot; do \
		mkdir -p fuzz/artifacts fuzz/corpus-new/$$target && \
		$(abspath $(TARGET))/fuzz/$(FUZZ_HOST)/release/$$target \
			-max_total_time=$(FUZZ_SECONDS) -artifact_prefix=fuzz/artifacts/$$target- \
			-print_final_stats=1 fuzz/corpus-new/$$target fuzz/corpus/$$target > $(TARGET)/fuzz-$$target.log 2>&1 \
		|| { tail -30 $(TARGET)/fuzz-$$target.log; echo "fuzz $$target: FAILED"; exit 1; }; \
		echo "fuzz $$target: $$(sed -n 's/stat::number_of_executed_units: *//p' $(TARGET)/fuzz-$$target.log) inputs, nothing found"; \
	done

# BENCH_ARGS='--rounds 5 --pairs 200000' for longer runs.
bench: micro-quick release
	$(RELEASE)/bench --server $(RELEASE)/ticketing $(BENCH_ARGS)

# What the parts cost by themselves. MICRO_ARGS=lane runs those with the word in their names, with any of criterion's
# options. The data folders are below the target folder: a temporary folder may be in memory.
BENCHES = TMPDIR=$(abspath $(TARGET)) $(CARGO) bench --locked --workspace

micro:
	$(BENCHES) --bench micro -- --quiet $(MICRO_ARGS)
	$(BENCHES) --bench consensus

micro-quick:
	$(BENCHES) --bench micro -- --quiet --sample-size 10 --warm-up-time 0.05 --measurement-time 0.1
	$(BENCHES) --bench consensus -- --keys 512 --parts 3 --part-ms 300

# Fails where throughput falls off. AXIS=keys,waiters measures only these; figures and plots go to GROWTH_OUT.
GROWTH_OUT ?= $(TARGET)/growth

growth: release
	$(RELEASE)/growth --server $(RELEASE)/ticketing --data-root $(TARGET) --out $(GROWTH_OUT) $(if $(AXIS),--axis $(AXIS)) $(GROWTH_ARGS)

# Clusters of three and the load on this machine, by turns with the ceiling.
bench-cluster: release
	$(RELEASE)/bench --server $(RELEASE)/ticketing --cluster $(BENCH_ARGS)

# What a step of the Raft core costs.
raft-step:
	$(CARGO) test --release --locked --workspace --test step_cost -- --nocapture --test-threads 1

# The long forms of what `make test` runs a slice of; they print their figures, and fail when one is
# over its bound. The crowd needs 16,000 open files.
crowds:
	$(CARGO) test --workspace --locked --test crowds -- --ignored --nocapture --test-threads 1

bounds: crowds
	$(CARGO) test --workspace --locked --test bounds -- --include-ignored --nocapture --test-threads 1

# Power cuts under the real server, on a disk that forgets what was not synced. Needs root,
# /dev/fuse and unshare. SEED=n makes other choices, and the same ones each time.
CUTS ?= 50
POWERCUT_AT_MOST_S ?= 900

powercut:
	$(DEBUG_BINS) --bin ticketing-powercut
	SEED=$(or $(SEED),7) CUTS=$(CUTS) timeout $(POWERCUT_AT_MOST_S) $(TARGET)/debug/ticketing-powercut $(TARGET)/debug/ticketing

# What CI runs of it.
powercut-quick:
	$(MAKE) --no-print-directory powercut CUTS=5 POWERCUT_AT_MOST_S=60

# The same cuts under a server without the one call that syncs its appends, built from a copy of the
# source with a patch that must apply. It succeeds when the test fails, at a cut behind the first.
NO_SYNC := $(abspath $(TARGET))/no-sync

powercut-nosync:
	rm -rf $(NO_SYNC)/source && mkdir -p $(NO_SYNC)/source
	tar -c Cargo.toml Cargo.lock bench clients diagnostics examples loadgen protocol raftlog src tests | tar -x -C $(NO_SYNC)/source
	patch --batch --forward --directory $(NO_SYNC)/source --strip 1 < tests/powercut/no-sync.patch
	CARGO_TARGET_DIR=$(NO_SYNC)/build $(CARGO) build --locked --manifest-path $(NO_SYNC)/source/Cargo.toml \
		--package ticketing@0.1.0 --bin ticketing
	$(DEBUG_BINS) --bin ticketing-powercut
	@if SEED=$(or $(SEED),7) CUTS=$(CUTS) timeout $(POWERCUT_AT_MOST_S) $(TARGET)/debug/ticketing-powercut \
		$(NO_SYNC)/build/debug/ticketing > $(NO_SYNC)/log 2>&1; \
	then cat $(NO_SYNC)/log; echo 'powercut-nosync: FAILED: the cuts were survived without syncs'; exit 1; fi
	@cat $(NO_SYNC)/log
	@grep -qE ': in round ([2-9]|[1-9][0-9]+): ' $(NO_SYNC)/log \
		|| { echo 'powercut-nosync: FAILED: it failed, but at no cut'; exit 1; }
	@echo 'powercut-nosync: without syncs the test fails, as it should'

# Clusters of real processes in a network namespace of their own. Needs root, unshare, ip and nft. SEED=n draws
# other faults. What counts as time without a grant is the longest silence from the event on.
# SHARDS=4 runs any of them in the production shape: 4 shards and a dedicated consensus executor.
ROUNDS ?= 20
MINUTES ?= 10
NODES ?= 3
CLUSTER_TESTS = $(RELEASE)/cluster-tests --server $(RELEASE)/ticketing --nodes $(NODES) $(if $(SHARDS),--shards $(SHARDS))

failover: release
	$(CLUSTER_TESTS) failover --rounds $(ROUNDS)

soak: release
	$(CLUSTER_TESTS) chaos --seconds $$(( $(MINUTES) * 60 )) --seed $(or $(SEED),$(shell date +%s)) $(if $(SETS),--sets)

# Copies, old backups, lost folders, wrong places, lost majorities; tokens and certificates changed under load.
identity: release
	$(CLUSTER_TESTS) identity

rotation: release
	$(CLUSTER_TESTS) rotation

# The load of the throughput figures, while nothing happens, while nodes are replaced, on bad disks.
calm: release
	$(CLUSTER_TESTS) calm --seconds $$(( $(MINUTES) * 60 ))

replace: release
	$(CLUSTER_TESTS) replace

disks: release
	$(CLUSTER_TESTS) disks

# Disks that are full, or hang, while nodes need snapshots.
full: release
	$(CLUSTER_TESTS) full

# Needs libfaketime.
leases: release
	$(CLUSTER_TESTS) leases

line: release
	$(CLUSTER_TESTS) line

diverged: release
	$(CLUSTER_TESTS) diverged

# Strangers on the peer ports; a node that comes back while another one's disk hangs.
peer-port: release
	$(CLUSTER_TESTS) peer-port

# From the formats of before to the newest ones, back, and on again, under load. OLDER=PATH names an older program to
# begin with and to go back to.
upgrade-formats: release
	$(CLUSTER_TESTS) upgrade $(if $(OLDER),--older $(OLDER))

# So many locks that a snapshot of them goes over in many parts. HELD=n holds n instead of 100,000.
held: release
	$(CLUSTER_TESTS) held $(if $(HELD),--count $(HELD))

# What CI runs of them.
cluster-quick: identity rotation line diverged peer-port
	$(CLUSTER_TESTS) chaos --seconds 30 --seed 1
	$(CLUSTER_TESTS) $(if $(SHARDS),,--shards 4) chaos --seconds 30 --seed 2 --sets
	$(CLUSTER_TESTS) held
	$(CLUSTER_TESTS) upgrade
	$(CLUSTER_TESTS) failover --rounds 3 --slack 5

# A cluster of three on this machine, under $(TARGET)/cluster.
CLUSTER := $(TARGET)/cluster
COMMA := ,

cluster-up: build
	@[ ! -e $(CLUSTER) ] || { echo '$(CLUSTER) is there already: make cluster-down first'; exit 1; }
	$(RELEASE)/ticketing cluster init --dir $(CLUSTER) --nodes 3
	@for slot in 0 1 2; do \
		$(RELEASE)/ticketing serve --config $(CLUSTER)/slot-$$slot/ticketing.toml \
			> $(CLUSTER)/slot-$$slot/log.txt 2>&1 & echo $$! > $(CLUSTER)/slot-$$slot/pid; \
	done
	@for slot in 0 1 2; do \
		tries=0; until grep -q '^ticketing ready' $(CLUSTER)/slot-$$slot/log.txt; do \
			tries=$$((tries + 1)); [ $$tries -lt 100 ] || { cat $(CLUSTER)/slot-$$slot/log.txt; exit 1; }; \
			sleep 0.1; \
		done; \
		grep '^ticketing ready' $(CLUSTER)/slot-$$slot/log.txt; \
	done
	@echo "client token         $$(cat $(CLUSTER)/slot-0/client.token)"
	@echo "identity fingerprint $$($(RELEASE)/ticketing cluster fingerprint --dir $(CLUSTER))"

cluster-status:
	@$(if $(INVENTORY),deploy/status.sh '$(INVENTORY)',$(RELEASE)/ticketing status --admin 127.0.0.1:7225$(COMMA)127.0.0.1:7226$(COMMA)127.0.0.1:7227)

# Ends only what cluster-up started, by its process ids.
cluster-down:
	@[ -e $(CLUSTER) ] || { echo '$(CLUSTER) is not there'; exit 1; }
	@for pid in $(CLUSTER)/slot-*/pid; do \
		number=$$(cat $$pid); \
		if [ "$$(readlink /proc/$$number/exe)" = "$$(readlink -f $(RELEASE)/ticketing)" ]; then \
			kill $$number; while kill -0 $$number 2> /dev/null; do sleep 0.05; done; \
		fi; \
	done
	rm -rf $(CLUSTER)

# Whole clusters of the pure code in virtual time, from one seed each. SEED=n tells that run's story;
# otherwise COUNT seeds from FROM, which the clock chooses unless it is given.
COUNT ?= 200
FROM ?= $(shell date +%s)

sim:
	$(DEBUG_BINS) --bin sim
	$(TARGET)/debug/sim $(if $(SEED),--seed $(SEED),--count $(COUNT) --from $(FROM))

# What CI runs of it: seeds that once found something, then the same 600 each time.
sim-quick:
	$(DEBUG_BINS) --bin sim
	$(TARGET)/debug/sim --seeds tests/sim/seeds.txt --count 600 --from 100000

# A seed's run is the same whatever the build.
sim-builds:
	$(DEBUG_BINS) --bin sim
	$(MAKE) --no-print-directory release
	for build in debug release; do \
		$(TARGET)/$$build/sim --hashes --seeds tests/sim/seeds.txt --count 60 --from 1 > $(TARGET)/sim-hashes-$$build || exit 1; done
	cmp $(TARGET)/sim-hashes-debug $(TARGET)/sim-hashes-release
	@echo "sim-builds: $$(wc -l < $(TARGET)/sim-hashes-release) seeds have the same event-log hash in both builds"

# A target folder of its own, so that no other build has the mistakes in it.
sim-mutants:
	CARGO_TARGET_DIR=$(abspath $(TARGET))/mutants $(CARGO) build --locked --package ticketing-sim --features bugs --bin sim
	$(TARGET)/mutants/debug/sim --mutants $(if $(ONLY),--only $(ONLY))

# Which regions of the Raft core and of the log's recovery run under the core's and the log's own
# tests, the scenario scripts and COVERAGE_SEEDS fixed seeds of the simulator. It needs llvm-profdata and
# llvm-cov that read this compiler's profiles: those of rustup's llvm-tools, or of any LLVM from 19 on.
COVERAGE := $(abspath $(TARGET))/coverage
COVERAGE_TESTS := scenarios folder crashes snapshots
COVERAGE_SEEDS ?= 200
COVERAGE_HOST := $(shell rustc -vV | sed -n 's/^host: //p')
LLVM_BIN ?= $(firstword $(wildcard $(shell rustc --print sysroot)/lib/rustlib/$(COVERAGE_HOST)/bin/llvm-cov \
	$(foreach version,25 24 23 22 21 20 19,/usr/lib/llvm-$(version)/bin/llvm-cov)))
LLVM_TOOLS = $(patsubst %/,%,$(dir $(LLVM_BIN)))

coverage:
	@[ -x '$(LLVM_TOOLS)/llvm-cov' ] && [ -x '$(LLVM_TOOLS)/llvm-profdata' ] || { echo \
		'coverage: llvm-cov and llvm-profdata are missing: rustup component add llvm-tools, or Debian package llvm-19 or later;' \
		'elsewhere: make coverage LLVM_BIN=/path/to/llvm-cov' >&2; exit 2; }
	rm -rf $(COVERAGE)/profiles && mkdir -p $(COVERAGE)/profiles
	CARGO_TARGET_DIR=$(COVERAGE) RUSTFLAGS='-C instrument-coverage' LLVM_PROFILE_FILE=$(COVERAGE)/profiles/build-%p.profraw \
		$(CARGO) test --locked --no-run --message-format json --package ticketing-raftlog --package ticketing-sim \
		--lib --bins $(patsubst %,--test %,$(COVERAGE_TESTS) runs) > $(COVERAGE)/built
	for test in ticketing_raftlog $(COVERAGE_TESTS); do \
		sed -n "s/.*\"executable\":\"\([^\"]*\/$$test-[^\"]*\)\".*/\1/p" $(COVERAGE)/built; done > $(COVERAGE)/programs
	[ $$(wc -l < $(COVERAGE)/programs) -eq $(words ticketing_raftlog $(COVERAGE_TESTS)) ]
	rm -f $(COVERAGE)/profiles/build-*
	cd raftlog && for program in $$(cat $(COVERAGE)/programs); do \
		LLVM_PROFILE_FILE=$(COVERAGE)/profiles/%m-%p.profraw $$program --quiet || exit 1; done
	LLVM_PROFILE_FILE=$(COVERAGE)/profiles/%m-%p.profraw $(COVERAGE)/debug/sim \
		--seeds tests/sim/seeds.txt --count $(COVERAGE_SEEDS) --from 100000
	$(LLVM_TOOLS)/llvm-profdata merge --sparse $(COVERAGE)/profiles/*.profraw --output $(COVERAGE)/all.profdata
	$(LLVM_TOOLS)/llvm-cov export --instr-profile $(COVERAGE)/all.profdata \
		$(COVERAGE)/debug/sim $$(sed 's/^/--object /' $(COVERAGE)/programs) $(CURDIR)/raftlog/src > $(COVERAGE)/export.json
	$(CARGO) run --quiet --locked --package ticketing-coverage -- $(COVERAGE)/export.json

# The full size of what `make test` runs a tenth of.
client-cancel:
	$(DEBUG_BINS)
	$(CARGO) test --locked --workspace --test cancelling -- --include-ignored --nocapture --test-threads 1

# The Rust client and the published one by turns, against the ceiling: CPU time of an acquire and its release.
client-cpu: release
	$(CARGO) build --release --locked --workspace --example cpu_per_pair
	@$(RELEASE)/ceiling --listen 127.0.0.1:0 > $(TARGET)/client-cpu-ceiling & pid=$$!; trap "kill $$pid" EXIT; \
		tries=0; until grep -q 'listening on' $(TARGET)/client-cpu-ceiling; do \
			tries=$$((tries + 1)); [ $$tries -lt 100 ] || exit 1; sleep 0.1; done; \
		$(RELEASE)/examples/cpu_per_pair $$(sed -n 's/.*listening on \([0-9.:]*\).*/\1/p' $(TARGET)/client-cpu-ceiling)

# A set of four keys against a single key, in either durability: fails over twice the CPU or the time.
set-cost: release
	$(CARGO) build --release --locked --workspace --example set_cost
	@for durability in sync memory; do \
		folder=$$(mktemp -d -p $(TARGET)); echo "durability $$durability"; \
		$(RELEASE)/ticketing serve --listen 127.0.0.1:0 --data-dir $$folder/data --durability $$durability \
			> $$folder/log 2>&1 & pid=$$!; \
		tries=0; until grep -q '^ticketing ready' $$folder/log; do \
			tries=$$((tries + 1)); [ $$tries -lt 100 ] || { cat $$folder/log; kill $$pid; exit 1; }; sleep 0.1; done; \
		$(RELEASE)/examples/set_cost $$(sed -n 's/.*listening on \([0-9.:]*\).*/\1/p' $$folder/log) $$pid; result=$$?; \
		kill $$pid; wait $$pid; rm -rf $$folder; [ $$result -eq 0 ] || exit $$result; done

# A seat sale on a PostgreSQL of its own, with fenced writes and in the ways that fail. It installs nothing.
fencing:
	@for program in initdb postgres; do \
		command -v $$program > /dev/null || ls /usr/lib/postgresql/*/bin/$$program > /dev/null 2>&1 || { \
		echo "fencing: $$program is missing: Debian package postgresql" >&2; exit 2; }; done
	$(DEBUG_BINS)
	$(CARGO) test --locked --workspace --test fencing -- --ignored --nocapture --test-threads 1

# Other lock services beside ours, started from Debian's packages in temporary folders. It installs nothing.
# COMPARE_ARGS='--quick --only redis' takes a minute; JSON and plot go to $(TARGET)/compare.
COMPARE := $(abspath $(TARGET))/compare

compare: build
	@command -v protoc > /dev/null && [ -e /usr/include/google/protobuf/descriptor.proto ] || { echo \
		"compare: etcd's client is built with protoc: Debian packages protobuf-compiler libprotobuf-dev" >&2; exit 2; }
	CARGO_TARGET_DIR=$(COMPARE) $(CARGO) build --release --locked --manifest-path bench/compare/Cargo.toml
	$(COMPARE)/release/compare --server $(RELEASE)/ticketing \
		--data-root /var/tmp --json $(COMPARE)/compare.json --plot $(COMPARE)/compare.svg $(COMPARE_ARGS)

# The page on the admin address, in a real browser. It installs nothing.
page-test:
	@for program in chromium:chromium chromedriver:chromium-driver; do \
		command -v $${program%%:*} > /dev/null || { \
		echo "page-test: $${program%%:*} is missing: Debian package $${program##*:}" >&2; exit 2; }; done
	$(CARGO) test --locked --workspace --test page -- --ignored --nocapture --test-threads 1

# What the alert rules say of clusters in trouble, by Prometheus' own tool. It installs nothing.
alerts-test:
	@command -v promtool > /dev/null || { echo 'alerts-test: promtool is missing: Debian package prometheus' >&2; exit 2; }
	promtool check rules deploy/alerts/ticketing.yml
	promtool test rules deploy/alerts/ticketing_test.yml

# Each alert rule on a real cluster and a real Prometheus, and the dashboard's queries. Needs root; it installs nothing.
alerts-live:
	@command -v prometheus > /dev/null || { echo 'alerts-live: prometheus is missing: Debian package prometheus' >&2; exit 2; }
	$(MAKE) --no-print-directory release
	$(CLUSTER_TESTS) alerts

# What the page and scrapes cost the clients of an optimised server with 10,000 hot keys. It installs nothing.
page-cost:
	@for program in chromium:chromium chromedriver:chromium-driver; do \
		command -v $${program%%:*} > /dev/null || { \
		echo "page-cost: $${program%%:*} is missing: Debian package $${program##*:}" >&2; exit 2; }; done
	$(CARGO) test --release --locked --workspace --test page_cost -- --ignored --nocapture

# Clusters on hosts over ssh. BINARY=PATH names a release binary; otherwise it is built here.
DEPLOY_BINARY = $(or $(BINARY),$(RELEASE)/ticketing)

inventory-named:
	@[ -f '$(INVENTORY)' ] || { echo 'INVENTORY=FILE names no file: deploy/example.inventory is one to start from' >&2; exit 2; }

deploy: inventory-named $(if $(BINARY),,build)
	@DRY_RUN='$(DRY_RUN)' deploy/deploy.sh '$(INVENTORY)' '$(DEPLOY_BINARY)'

rolling-restart: inventory-named
	@deploy/roll.sh restart '$(INVENTORY)'

upgrade: inventory-named $(if $(BINARY),,build)
	@deploy/roll.sh upgrade '$(INVENTORY)' '$(DEPLOY_BINARY)'

rollback: inventory-named
	@deploy/roll.sh rollback '$(INVENTORY)'

# HOST is what follows `node` in the inventory: HOST='10.0.0.4 user=admin'.
replace-node: inventory-named
	@deploy/replace.sh '$(INVENTORY)' '$(SLOT)' $(HOST)

# The parts that decide, in seconds and without root; with shellcheck where that is.
deploy-quick:
	@if command -v shellcheck > /dev/null; then shellcheck deploy/*.sh deploy/*/*.sh; else echo 'no shellcheck here: left out'; fi
	deploy/test/decisions.sh

# Needs root, systemd and openssh-server. LOADGEN=PATH as BINARY=PATH.
deploy-test: $(if $(and $(BINARY),$(LOADGEN)),,release)
	deploy/test/run.sh '$(DEPLOY_BINARY)' '$(or $(LOADGEN),$(RELEASE)/loadgen)'
