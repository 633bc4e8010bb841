# The table of test suites. `make test-all` and CI run them in this order; CONTRIBUTING.md describes the tiers.
#
#   $(call suite,NAME,TIER,REQUIREMENTS) := DESCRIPTION
#   NAME: the builds that it uses
#   	its commands
#
# A requirement is a Debian package with a command of the same name, unless the end of this file says otherwise.

cargo_test := cargo test $(WORKSPACE) --no-fail-fast
skip_other_suites := $(addprefix --skip ,::bounds_ fixtures::record gateway::proxies waiting_room::crowds \
	simulation::no_fault previous_release::)
alone := --test-threads 1 --nocapture

previous := $(TARGET_DIR)/previous
previous_needs := binutils debhelper git jq
.PHONY: build-previous
build-previous:
	scripts/previous-release.sh

# Rust tests and lints. The Makefile has the rules of the first three.

$(call suite,demo,ci) := The README's sale, in which the leader is killed
$(call suite,test,ci) := The quick Rust tests
$(call suite,docs,ci,git lychee mdbook python3) := Builds the documentation site and checks its links

$(call suite,lint,ci) := rustfmt, clippy and rustdoc
lint: rustdoc
	cargo fmt --all --check
	cargo clippy $(WORKSPACE) --all-targets -- -D warnings
	cargo clippy $(WORKSPACE) --test scenarios -- -D warnings

$(call suite,lint-dependencies,ci,cargo-deny) := The licenses and sources of the dependencies, and the lock files
lint-dependencies:
	cargo deny $(WORKSPACE) check licenses sources bans
	for workspace in bench/compare tests/fuzz; do cargo tree --locked --depth 0 --manifest-path $$workspace/Cargo.toml; done

$(call suite,lint-scripts,ci,actionlint patch shellcheck) := The shell scripts, the GitHub workflows and the patch of powercut-nosync
lint-scripts:
	shellcheck .ci/run scripts/*.sh clients/conformance/{*.sh,drivers/*} deploy/test/{.,guests,upgrades}/*.sh \
		deploy/debian/*.p* deploy/service/* src/deploy/src/host/host.sh
	actionlint .github/workflows/*.yml
	patch --batch --forward --dry-run --strip 1 <tests/powercut/no-sync.patch

$(call suite,slow-tests,ci,e2fsprogs gdb) := Every ignored Rust test that no other suite runs, including the Raft mutants
slow-tests:
	$(cargo_test) --tests -- --ignored $(skip_other_suites)

$(call suite,local-cluster,ci) := make cluster-up, cluster-status and cluster-down
local-cluster:
	$(MAKE) cluster-up
	trap 'MAKEFLAGS= $(MAKE) cluster-down' EXIT; $(MAKE) cluster-status; \
		{ ! '$(DEBUG_DIR)'/local-cluster up $(local_cluster)-2 $(LOCAL_BINARY) 2>&1; } | grep 'cannot listen on 127.0.0.1:5225'
	! (: </dev/tcp/127.0.0.1/5225) 2>/dev/null

$(call suite,fuzz,full,g++) := Fuzzes each parser for FUZZ_SECONDS=10
fuzz:
	scripts/fuzz.sh

$(call suite,audit,manual,cargo-deny) := Downloads the security advisories, and checks the dependencies
audit:
	cargo deny $(WORKSPACE) check advisories

$(call suite,coverage,manual,cargo-llvm-cov) := The coverage of the shard, the replica and the log
coverage:
	scripts/coverage.sh

# The simulator

$(call suite,sim-fixed,ci) := The same 100 seeds every time
sim-fixed:
	$(MAKE) sim SEED= COUNT=100 FROM=100000

$(call suite,sim,full) := COUNT=200 new seeds, or those from FROM=n; SEED=n replays one
sim:
	$(BUILD_DEBUG) --bin sim
	@'$(DEBUG_DIR)'/sim $(if $(SEED),--seed $(SEED),--count $(or $(COUNT),200) --from $(or $(FROM),$$(date +%s)))

$(call suite,sim-mutants,full) := The simulator must catch every injected bug; ONLY=name
sim-mutants:
	$(BUILD_DEBUG) --bin sim --features ticketing-sim/bugs
	'$(DEBUG_DIR)'/sim --mutants --only '$(ONLY)'

$(call suite,bench-cost,full,valgrind) := Instructions and allocations per pair, against the published counts
bench-cost:
	scripts/bench.sh cost

$(call suite,sim-determinism,full) := Seeds replay identically in the debug and release builds
sim-determinism:
	$(BUILD_DEBUG) --bin sim
	scripts/cargo-release.sh build --package ticketing-sim
	cd '$(TARGET_DIR)'; for build in debug release; do $$build/sim --hashes --count 60 --from 1 >sim-$$build.txt; done
	cmp '$(TARGET_DIR)'/sim-{debug,release}.txt

# Client libraries (clients/conformance/README.md)

$(call suite,client-rust,manual,git jq) := The Rust library and its fake; a part of test-clients, like each client-*
$(call suite,client-go,manual,git jq golang zip) := The Go library
$(call suite,client-typescript,manual,git jq nodejs npm) := The TypeScript library
$(call suite,client-java,manual,git jq default-jdk-headless maven) := The Java library
$(call suite,client-python,manual,git jq postgresql python3-venv) := The Python library
$(call suite,client-php,manual,git jq composer php-codesniffer php-curl phpunit) := The PHP library
$(call suite,client-gateway,manual,jq curl python3-venv ruby) := The HTTP API
all_clients := $(filter client-%,$(suites))
clients := $(or $(CLIENT:%=client-%),$(all_clients))
clients_needs := golang $(foreach name,$(clients),$(needs.$(name)))
all_steps := lint test package conformance mixed
steps = $(foreach step,$(or $(STEPS),$(all_steps)),$(or $(filter $(step),$(all_steps)),\
	$(error unknown step $(step); choose from: $(all_steps))))
drivers = $(filter-out %-fake,$(notdir $(wildcard $(clients:client-%=clients/conformance/drivers/%*))))
with_server = TEST_SERVER_BINARY=$(LOCAL_BINARY)
$(all_clients): client-%: $(local_build)
	$(with_server) clients/conformance/run.sh $* $(steps)

$(call suite,test-clients,ci,$(clients_needs)) := The client-* suites side by side, then all on one cluster; CLIENT='go java'
test-clients:
	$(foreach name,$(filter-out $(all_clients),$(clients)),$(error unknown CLIENT; choose from: $(all_clients:client-%=%)))
	$(MAKE) --jobs --keep-going --output-sync $(clients)
	$(sync_builds)
	$(if $(and $(filter mixed,$(steps)),$(drivers)),\
		$(with_server) DRIVERS='$(drivers)' $(cargo_test) --test scenarios -- $(alone) --ignored mixed::)

# Shops, proxies and web pages

shop_needs := nginx postgresql python3-venv
shop_test = $(with_server) scripts/python.sh examples/shop/test_$1.py
browser_test := cargo test --locked --package ticketing-browser-tests --features browser --

$(call suite,shop-python,ci,$(shop_needs)) := The fencing guide's SQL, and the example shop under faults; BUYERS=400
shop-python: $(local_build)
	$(call shop_test,fencing)
	$(call shop_test,app)
	$(call shop_test,sale)

$(call suite,shop-php,full,$(shop_needs) composer php-curl php-fpm php-pgsql) := A PHP shop that loses a gateway and the leader
shop-php: $(local_build)
	$(call shop_test,php_sale)

wordpress_needs := mariadb-server nginx php php-fpm python3-venv wordpress wordpress-theme-twentytwentythree
$(call suite,shop-wordpress,full,$(wordpress_needs)) := A room in front of WordPress, and attempts to bypass it
shop-wordpress: $(local_build)
	$(call shop_test,wordpress)

$(call suite,shop-browser,full,$(shop_needs) chromium-driver) := The example shop in a browser
shop-browser: $(local_build)
	$(call shop_test,browser)

PROXIES ?= caddy haproxy nginx traefik
$(call suite,proxies,ci,$(sort haproxy $(PROXIES))) := Gateways and rooms behind the shipped configurations; PROXIES='caddy nginx'
proxies: build-debug
	$(cargo_test) --test server -- --ignored --test-threads 3 $(PROXIES:%=::%)

$(call suite,dashboard,full,chromium-driver) := The dashboard in a browser
dashboard: build-debug
	$(browser_test) $(alone) --skip waiting_page --skip docs_site

$(call suite,waiting-page,full,caddy chromium-driver nginx traefik) := The waiting page in a browser
waiting-page: build-debug
	$(browser_test) --test-threads 2 waiting_page

$(call suite,docs-site,full,$(needs.docs) chromium-driver) := The documentation site in a browser
docs-site: docs
	$(browser_test) $(alone) docs_site

$(call suite,alert-rules,full,prometheus) := Unit tests of the alert rules
alert-rules:
	promtool check rules deploy/alerts/ticketing.yml
	promtool test rules deploy/alerts/ticketing_test.yml

# Load on the release build

$(call suite,demo-stall,full) := The demo's main sale, with a bound on the stall
demo-stall: build
	$(sync_builds)
	'$(RELEASE)'/loadgen $(DEMO_SPIKE) --stall-at-most 1s --local-cluster '$(RELEASE)'/ticketing

$(call suite,bounds,full,root open-files e2fsprogs git) := Time limits, and the tests named bounds_*, one at a time
bounds: modules = $(shell grep -rlE 'time_limit|strict_timing|assert_idle' tests/server loadgen/tests)
bounds: export STRICT_TIMING = 1
bounds: export TEST_SERVER_BINARY = $(RELEASE)/ticketing
bounds: build
	$(cargo_test) --test client -- $(alone) --include-ignored
	$(cargo_test) --test server --test loadgen -- $(alone) --include-ignored ::bounds_ \
		$(addsuffix ::,$(basename $(notdir $(modules:/mod.rs=))))

$(call suite,bench-smoke,full) := Safety at full speed, in a short run of the benchmarks
bench-smoke:
	scripts/bench.sh throughput --loads pipelined,zipf --rounds 1 --seconds 1 --warm-up 0 --no-bounds
	scripts/bench.sh rooms --rounds 1

$(call suite,bench-compare,full,libprotobuf-dev protobuf-compiler) := Lints and tests the binary of make compare
bench-compare: package := --manifest-path bench/compare/Cargo.toml
bench-compare: $(local_build)
	cargo fmt $(package) --check
	cargo clippy $(package) --locked --target-dir '$(TARGET_DIR)'/compare --all-targets -- -D warnings
	$(with_server) cargo test $(package) --locked --target-dir '$(TARGET_DIR)'/compare

# One crowd runs at a time, because its TLS handshakes occupy a core in loadgen and one in nginx.
long_crowds := slow_pollers visitors_who_leave estimates_are_accurate
$(call suite,waiting-room,full,caddy nginx traefik) := Crowds behind a proxy, with changes and faults; FULL_SIZE=1
$(call suite,waiting-room-soak,release,nginx) := Long sales: slow visitors, those who leave, and estimates; FULL_SIZE=1
waiting-room: crowds := waiting_room::crowds $(long_crowds:%=--skip %)
waiting-room-soak: crowds := $(long_crowds:%=crowds::%)
waiting-room waiting-room-soak: $(if $(and $(BINARY),$(LOADGEN)),,build)
	TEST_SERVER_BINARY='$(abspath $(or $(BINARY),$(RELEASE)/ticketing))' \
		TEST_LOADGEN_BINARY='$(abspath $(or $(LOADGEN),$(RELEASE)/loadgen))' \
		$(cargo_test) --test loadgen -- --ignored $(alone) $(crowds)

$(call suite,shop-pretix,release,$(shop_needs) redis-server) := The health check in pretix: a wrong rate, and abandoned carts
shop-pretix: $(if $(BINARY),,build)
	TEST_SERVER_BINARY='$(abspath $(or $(BINARY),$(RELEASE)/ticketing))' PYTHONPATH=examples/shop \
		scripts/python.sh bench/pretix/test_health.py $(ARGS)

# Power loss, and modified servers

powercut = SEED=$(or $(SEED),7) ROUNDS=$(or $(ROUNDS),50) timeout 900 '$(DEBUG_DIR)'/ticketing-powercut
# A suite's own target directory, with the source and the built dependencies. It keeps a modified server from
# replacing the real one.
copy = '$(TARGET_DIR)'/$@
define copy_workspace
rm -rf $(copy) && mkdir -p $(copy)/{source,debug/deps}
tar -c --exclude={.git,target,node_modules,'./$(subst $(CURDIR)/,,$(TARGET_DIR))'} . | tar -x --touch -C $(copy)/source
cp -a '$(DEBUG_DIR)'/{.fingerprint,build} $(copy)/debug
find '$(DEBUG_DIR)'/deps -name 'lib*' ! -name 'libticketing*' -exec cp -a -t $(copy)/debug/deps {} +
endef

$(call suite,powercut,ci,root fuse3) := Power losses under load; ROUNDS=50 SEED=7
powercut: build-faults
	$(cargo_test) --bin ticketing-powercut
	$(powercut) '$(DEBUG_DIR)'/ticketing

$(call suite,hung-files,full,root fuse3 iproute2 nftables) := One kind of call hangs on a leader, or is slow everywhere; CASE=name
hung-files: build-faults
	$(powercut) '$(DEBUG_DIR)'/ticketing hung-files '$(CASE)'

$(call suite,powercut-nosync,full,root fuse3 patch) := powercut must fail after a power loss if the server does not sync
powercut-nosync: build-faults
	$(copy_workspace)
	patch --batch --forward --directory $(copy)/source --strip 1 <tests/powercut/no-sync.patch
	$(BUILD_DEBUG) --bin ticketing --manifest-path $(copy)/source/Cargo.toml --target-dir $(copy)
	! $(powercut) $(copy)/debug/ticketing 2>&1 | tee $(copy)/log
	grep -E ': in round ([2-9]|[1-9][0-9]+): ' $(copy)/log

# The last command proves which runtime was tested: a binary names the source files in which it can panic.
$(call suite,glommio-fork,release) := The server's tests on glommio-ng, the community fork (ADR 0015)
glommio-fork: fork_version := 0.12.0
glommio-fork: build-debug
	$(copy_workspace)
	sed -i -e "s/^glommio = .*/glommio = { package = 'glommio-ng', version = '=$(fork_version)' }/" \
		-e 's/^glommio\.opt-level/glommio-ng.opt-level/' $(copy)/source/Cargo.toml
	cd $(copy)/source && CARGO_TARGET_DIR=$(copy) TEST_SERVER_BINARY=$(copy)/debug/ticketing \
		cargo test --no-fail-fast --package ticketing --package ticketing-node --lib --test server \
		-- --include-ignored $(skip_other_suites)
	[[ $$(grep -aoE 'glommio[a-z-]*-[0-9.]+/src' $(copy)/debug/ticketing | sort -u) == glommio-ng-$(fork_version)/src ]]

# Faults in real clusters. `make cluster-test` describes each scenario.

cluster_needs := root e2fsprogs iproute2 nftables

# The debug build is too slow for latency bounds, so these runs have none.
$(call suite,cluster-smoke,ci,$(cluster_needs)) := Cloned and restored nodes, random faults and a few failovers
cluster-smoke: build-faults
	'$(DEBUG_DIR)'/cluster-tests identity
	'$(DEBUG_DIR)'/cluster-tests chaos --seconds 30 --seed 2 --sets --shards 4
	'$(DEBUG_DIR)'/cluster-tests failover --rounds 1 --faults kill,freeze,partition,transfer --lease 8 --no-bounds
	$(cargo_test) --bin cluster-tests

$(call suite,cluster-failover,full,$(cluster_needs)) := Stalls, failed calls and order across each kind of fault
cluster-failover: build-scenarios
	$(scenario) failover --rounds 5
	$(scenario) failover --rounds 3 --permits 8
	$(scenario) failover --rounds 2 --faults kill --waiters 10000
	$(scenario) failover --rounds 1 --faults kill,freeze --keys 4 --no-resume --no-bounds

$(call suite,cluster-load,full,$(cluster_needs) libfaketime) := Full load, overload, connection storms and mass expiry
cluster-load: build-scenarios
	$(scenario) stable-leader --seconds 60
	$(scenario) overload
	$(scenario) connection-storm
	$(scenario) lease-expiry

$(call suite,cluster-disks,full,$(cluster_needs) fuse3) := Slow, hung and full disks, large snapshots and a diverged node
cluster-disks: build-scenarios
	$(scenario) slow-disk
	$(scenario) slow-cluster --spells 1
	$(scenario) slow-reads --mib-per-second 20
	$(scenario) disk-full
	$(scenario) large-snapshot
	$(scenario) divergence

$(call suite,cluster-network,full,$(cluster_needs) iptables) := Distant nodes, floods of the peer port and changed addresses
cluster-network: build-scenarios
	$(scenario) network-delay --rounds 1 --shards 8
	$(scenario) peer-port
	$(scenario) host-names

$(call suite,cluster-operations,full,$(cluster_needs) $(previous_needs)) := Node replacement, rotation of secrets and upgrades under load
cluster-operations: build-previous build-scenarios
	$(scenario) replace-node
	$(scenario) rotation
	$(scenario) upgrade --previous '$(previous)'/files/bin/ticketing

$(call suite,cluster-alerts,full,$(cluster_needs) prometheus) := Triggers every alert, and runs the Grafana queries
cluster-alerts: build-scenarios
	$(scenario) alerts

$(call suite,failover,release,$(cluster_needs)) := Each fault ROUNDS=50 times; FAULTS=a,b NODES=3 ARGS=
failover: build-scenarios
	$(scenario) failover --rounds $(or $(ROUNDS),50) $(FAULTS:%=--faults %) $(ARGS)

$(call suite,soak,release,$(cluster_needs)) := Random faults under load; MINUTES=10 SEED=n SETS=1 SHARDS=n ARGS=--tls
soak: build-scenarios
	$(scenario) chaos --seconds $$(($(or $(MINUTES),10) * 60)) --seed $(or $(SEED),$$(date +%s)) $(if $(SETS),--sets) $(ARGS)

# The deployment and the release files. DIST=DIRECTORY tests existing files instead of building them.

dist_needs := root binutils curl iproute2 jq
hosts_needs := $(dist_needs) openssh-server openssl prometheus sudo systemd var-tmp-on-ext4-or-xfs
dist := DIST="$$(realpath -m '$(or $(DIST),$(TARGET_DIR)/dist-test)')"
# $(call build_dist,PARTS,ARCHITECTURES)
build_dist = $(if $(DIST),,$(dist) ONLY='$1' ARCH='$2' scripts/dist.sh)

$(call suite,planner-faults,full) := The deployment's planner with every fault, of which slow-tests tries a fifth
planner-faults:
	$(cargo_test) --lib -- --ignored simulation::no_fault

$(call suite,deploy-lifecycle,manual,$(hosts_needs)) := Deploys, restarts and replaces under load, with host names and TLS
$(call suite,deploy-gateways,manual,$(hosts_needs) nginx) := Gateways through every operation
$(call suite,deploy-tls,manual,$(hosts_needs)) := Five nodes, IPv6, the operator's CA and token rotation
$(call suite,deploy-recovery,manual,$(hosts_needs)) := Interrupted operations and failed hosts
$(call suite,deploy-runbook,manual,$(hosts_needs)) := Lost disks, an expired CA and moves to a new cluster
$(call suite,deploy-operators,manual,$(hosts_needs) procps) := Edits of a live inventory, old copies and pairs of operators
$(call suite,deploy-refusals,manual,$(hosts_needs)) := Incompatible binaries, and changes of the addresses that callers use
environments_needs := $(filter-out prometheus,$(hosts_needs)) procps tcsh
$(call suite,deploy-environments,manual,$(environments_needs)) := Hosts with uutils, tcsh or a strict sudo, damaged binaries, and the lock
deployments := $(filter deploy-%,$(suites))
$(deployments): deploy-%:
	$(call build_dist,archive)
	$(dist) CASES=$* deploy/test/run.sh

# The coreutils of Ubuntu 26.04. They build faster with less optimization.
uutils := $(tools)/uutils/bin/coreutils
$(uutils):
	CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
		cargo install --quiet coreutils --version 0.8.0 --locked --features unix --root '$(tools)/uutils'
deploy-environments: export UUTILS = $(uutils)
deploy-environments: $(uutils)

$(call suite,dist-archive,ci,binutils jq) := Packs the debug build's archive, which checks the links of its pages
dist-archive: build-debug
	DIST='$(TARGET_DIR)'/$@ ONLY=archive BINARY='$(DEBUG_DIR)'/ticketing scripts/dist.sh

$(call suite,debug-environments,ci,$(environments_needs)) := deploy-environments with the debug build
debug-environments: dist-archive
	$(MAKE) DIST='$(TARGET_DIR)'/dist-archive deploy-environments

$(call suite,dist-package,manual,$(hosts_needs) debhelper lintian mmdebstrap sqlite3) := The Debian package and the archive on clean hosts
dist-package:
	$(call build_dist,archive deb)
	. deploy/test/images.sh; root=$$(mktemp -d -p /var/tmp); trap 'rm -rf --one-file-system "$$root"' EXIT; \
		debian_root $(or $(DEBIAN),bookworm) "$$root" --include nginx; $(dist) ROOT_FS=$$root CASES=package deploy/test/run.sh

upgrade_needs := $(filter-out prometheus,$(hosts_needs)) $(previous_needs) nginx
$(call suite,dist-upgrade,manual,$(upgrade_needs)) := make upgrade from the previous release, and make rollback, during a sale
$(call suite,dist-deb-upgrade,manual,$(upgrade_needs)) := The same with the Debian package, in a cluster and on a single node
dist_upgrades := dist-upgrade dist-deb-upgrade
$(dist_upgrades): dist-%: build-previous
	$(call build_dist,archive deb)
	$(dist) PREVIOUS='$(previous)' CASES=$* deploy/test/run.sh

# Rust's example is a workspace member, where Cargo ignores settings such as [patch].
$(call suite,dist-libraries,release,$(dist_needs) $(clients_needs)) := Installs each library without the source, and runs its example
dist-libraries: example = $(dist) deploy/test/dist.sh library
dist-libraries:
	$(call build_dist,archive go java php python rust typescript)
	$(example) go go main.go 'go mod init example' 'go run .'
	$(example) java java BuyASeat.java : 'java -cp ~/.m2/repository/io/ticketing/*/*/*-$(VERSION).jar BuyASeat.java'
	$(example) php php buy.php 'echo {} >composer.json && composer config repo.packagist false' 'php buy.php'
	$(example) python python buy.py 'python3 -m venv .venv && . .venv/bin/activate' 'python buy.py'
	$(example) rust rust,no_run src/main.rs 'echo workspace.resolver = \"3\" >../Cargo.toml && cargo init --vcs none' \
		'cargo test --quiet --workspace && cargo run --quiet'
	$(example) typescript js buy.mjs 'echo {} >package.json' 'node buy.mjs'

container_needs := aardvark-dns golang iptables netavark nginx openssl podman podman-compose prometheus runc
$(call suite,dist-container,manual,$(dist_needs) $(container_needs)) := The image and the Compose file
dist-container:
	$(call build_dist,archive image)
	$(dist) deploy/test/dist.sh container

# They mostly wait for timers, and each has its own network.
installations := dist-package $(deployments) $(dist_upgrades) dist-container
installations_needs := $(foreach name,$(installations),$(needs.$(name)))
$(call suite,test-deploy,full,$(installations_needs)) := The manual deploy-* and dist-* suites, three at a time
test-deploy: build-previous $(uutils)
	$(call build_dist,archive deb image)
	$(MAKE) --jobs 3 --keep-going --output-sync $(dist) $(installations)

# The previous release beside the debug build (docs/internals/testing.md)

$(call suite,previous-upgrade,ci,$(upgrade_needs)) := dist-upgrade and dist-deb-upgrade side by side, with the debug build
previous-upgrade: build-previous build-debug
	DIST='$(TARGET_DIR)'/$@ ONLY='archive deb' BINARY='$(DEBUG_DIR)'/ticketing DPKG_DEB_COMPRESSOR_TYPE=none scripts/dist.sh
	$(sync_builds)
	$(MAKE) --jobs 2 --keep-going --output-sync DIST='$(TARGET_DIR)'/$@ $(dist_upgrades)

previous_proxies_needs := $(previous_needs) caddy haproxy nginx traefik
$(call suite,previous-proxies,ci,$(previous_proxies_needs)) := The previous release's proxy files, with the current gateway
previous-proxies: build-previous build-debug
	scripts/test-previous.sh proxy-files

$(call suite,previous-formats,ci,$(previous_needs)) := A new format waits for the last upgrade, and then keeps the previous release out
previous-formats: build-previous build-debug
	PREVIOUS_BINARY='$(previous)'/files/bin/ticketing $(cargo_test) --test server -- --ignored previous_release::

$(call suite,previous-clients,full,$(previous_proxies_needs) $(clients_needs)) := Its libraries and its gateway; CLIENT='go gateway'
previous-clients: build-previous build-debug
	scripts/test-previous.sh $(clients:client-%=%)

# Emulated machines

guests_needs := $(dist_needs) cpio debhelper e2fsprogs kmod mmdebstrap openssh-client qemu-system-x86 xz-utils
# $(call guests,CASE,KERNELS)
guests = . deploy/test/images.sh; export IMAGES='$(TARGET_DIR)'/guests KERNELS='$2'; need_images $2; \
	$(dist) CASES=guests/$1 deploy/test/run.sh

$(call suite,guests-cluster,release,$(guests_needs)) := Cuts the power of a cluster on each of KERNELS='5.10 6.1 6.12'
guests-cluster:
	$(call build_dist,archive deb)
	$(call guests,cluster,$(or $(KERNELS),5.10 6.1 6.12))

$(call suite,guests-service,release,$(guests_needs)) := Thread placement, check-config and upgrades on 16 CPUs
guests-service:
	$(call build_dist,archive deb)
	$(call guests,service,6.12)

$(call suite,guests-faults,release,$(guests_needs)) := Fault tests on each of KERNELS=5.10
guests-faults: export TEST_PROGRAMS = $(TARGET_DIR)/guests/programs
guests-faults: build-faults
	$(call build_dist,archive)
	install -Ds -t "$$TEST_PROGRAMS" '$(DEBUG_DIR)'/{ticketing-powercut,cluster-tests}
	. scripts/common.sh; install -s "$$(test_binary server)" "$$TEST_PROGRAMS"/server-tests
	$(call guests,faults,$(or $(KERNELS),5.10))

arm_needs := arch-test gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-system-arm qemu-user-static rustup-target-aarch64
$(call suite,guests-arm,release,$(guests_needs) $(arm_needs)) := The aarch64 archive and package
guests-arm:
	$(call build_dist,archive deb,x86_64 aarch64)
	$(call guests,aarch64,5.10 6.1 6.12-arm64-16k)

# Requirements

# `make test-deps` cannot install these.
not_packages := root open-files cargo-llvm-cov rustup-target-aarch64 var-tmp-on-ext4-or-xfs

# It installs these versions from conda-forge.
conda.actionlint := 1.7
conda.cargo-deny := 0.19.0
conda.lychee := 0.23.0
conda.mdbook := 0.5.2
conda.traefik := 3.7

# The commands that detect a requirement. lychee and mdBook change their settings between minor versions.
probe.root := test $$(id -u) = 0
probe.open-files := test $$(ulimit -Hn) -ge 16000
probe.rustup-target-aarch64 := ls "$$(rustc --print target-libdir --target aarch64-unknown-linux-gnu)"
probe.var-tmp-on-ext4-or-xfs := df --type ext4 --type xfs /var/tmp
probe.aardvark-dns := ls /usr/lib/podman/aardvark-dns
probe.binutils := type objcopy
probe.chromium-driver := type chromedriver
probe.debhelper := type dh
probe.default-jdk-headless := type javac
probe.e2fsprogs := type mkfs.ext4
probe.fuse3 := ls /dev/fuse
probe.gcc-aarch64-linux-gnu := type aarch64-linux-gnu-gcc
probe.golang := type go
probe.iproute2 := type ip
probe.libc6-dev-arm64-cross := ls /usr/aarch64-linux-gnu/lib/libc.so
probe.libfaketime := ls /usr/lib/*/faketime
probe.libprotobuf-dev := ls /usr/include/google/protobuf/descriptor.proto
probe.lychee := [[ $$(lychee --version) == *' $(basename $(conda.lychee)).'* ]]
probe.mariadb-server := type mariadb-install-db
probe.maven := type mvn
probe.mdbook := [[ $$(mdbook --version) == *v$(basename $(conda.mdbook)).* ]]
probe.netavark := ls /usr/lib/podman/netavark
probe.nftables := type nft
probe.nodejs := type node
probe.openssh-client := type ssh
probe.openssh-server := type sshd
probe.php-codesniffer := type phpcs
probe.php-curl := ls /usr/lib/php/*/curl.so
probe.php-fpm := ls /usr/sbin/php-fpm*
probe.php-pgsql := ls /usr/lib/php/*/pdo_pgsql.so
probe.postgresql := ls /usr/lib/postgresql/*/bin/initdb
probe.procps := type pkill
probe.protobuf-compiler := type protoc
probe.python3-venv := python3 -c 'import ensurepip'
probe.qemu-system-arm := type qemu-system-aarch64
probe.qemu-system-x86 := type qemu-system-x86_64
probe.qemu-user-static := type qemu-aarch64-static
probe.systemd := type systemd-analyze
probe.wordpress := ls /usr/share/wordpress/index.php
probe.wordpress-theme-twentytwentythree := ls /var/lib/wordpress/wp-content/themes/twentytwentythree
probe.xz-utils := type xz
