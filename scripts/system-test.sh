#!/usr/bin/env bash
# Runs one test suite that is slow, or needs root or extra packages. It installs nothing.
. scripts/common.sh
. deploy/test/images.sh

export RUST_TEST_THREADS=1 RUST_TEST_NOCAPTURE=1

run_tests() {
	build_debug --bin loadgen
	cargo test --workspace --locked --no-fail-fast "$@"
}

powercut() {
	SEED=${SEED:-7} ROUNDS=${ROUNDS:-50} timeout 900 "$debug/ticketing-powercut" "$1"
}

# need_dist PART...: builds these release files, unless DIST names existing ones.
need_dist() {
	[[ ${DIST:-} ]] || DIST=$target/dist-test ONLY=$* scripts/dist.sh
	DIST=$(realpath -e "${DIST:-$target/dist-test}")
	export DIST
}

# copy_workspace DIR: copies the source to DIR/source, and the built dependencies to the target directory DIR. In a
# shared target directory, a modified server would replace the real one.
copy_workspace() {
	rm -rf "$1"
	mkdir -p "$1/source" "$1/debug/deps"
	tar -c --exclude={.git,target,node_modules,"./${target#"$(pwd -P)"/}"} . | tar -x --touch -C "$1/source"
	[[ -d $debug/deps ]] || return 0
	cp -a "$debug"/{.fingerprint,build} "$1/debug"
	find "$debug/deps" -name 'lib*' ! -name 'libticketing*' -exec cp -a -t "$1/debug/deps" {} +
}

# need_guests KERNELS: builds the missing images.
need_guests() {
	((EUID == 0)) || fail 'the guests need root for their disks and their network'
	for need in qemu-system-x86_64:qemu-system-x86 mmdebstrap cpio depmod:kmod mkfs.ext4:e2fsprogs xz:xz-utils jq; do
		require "${need%:*}" "Debian's ${need#*:}"
	done
	export IMAGES=$target/guests KERNELS=$1
	# shellcheck disable=SC2086
	need_images $KERNELS
}

run_guests() { CASES=guests/$1 deploy/test/run.sh; }

require_proxies() {
	PATH+=:/usr/sbin
	for proxy; do
		require "$proxy" "$proxy from Debian or conda-forge"
	done
}

case ${1:-} in
bounds) # Long load and crash tests, and the bounds at full size; needs an idle machine and 16,000 open files
	STRICT_TIMING=1 run_tests --test server --test client --test compatibility --test loadgen -- \
		--include-ignored --skip gateway::proxies --skip waiting_room::crowds
	;;
demo-stall) # The demo on the release build, with a bound on the stall; needs an idle machine
	build_release --bin loadgen
	make --no-print-directory demo BINARY= BUILD_DEBUG=@: "DEBUG_DIR=$release" "DEMO_SPIKE=$DEMO_SPIKE --stall-at-most 1s"
	;;
shop) # The fencing guide's SQL, and the example shop under faults (BUYERS=400); needs nginx, postgresql and python3-venv
	[ -n "${BINARY:-}" ] || build_debug
	export TEST_SERVER_BINARY=${BINARY:-$debug/ticketing}
	scripts/python.sh examples/shop/test_fencing.py
	scripts/python.sh examples/shop/test_app.py
	scripts/python.sh examples/shop/test_sale.py
	;;
browser-shop) # The example shop in a real browser; needs as shop, and chromium-driver
	require chromedriver "Debian's chromium-driver"
	[ -n "${BINARY:-}" ] || build_debug
	TEST_SERVER_BINARY=${BINARY:-$debug/ticketing} scripts/python.sh examples/shop/test_browser.py
	;;
php-shop) # A PHP shop with a killed gateway and leader; needs as shop, and composer and php-{fpm,curl,pgsql}
	require composer "Debian's composer"
	[ -n "${BINARY:-}" ] || build_debug
	TEST_SERVER_BINARY=${BINARY:-$debug/ticketing} scripts/python.sh examples/shop/test_php_sale.py
	;;
proxies) # Gateways and waiting rooms behind the shipped configurations; needs PROXIES='caddy haproxy nginx traefik'
	read -ra proxies <<<"${PROXIES:-caddy haproxy nginx traefik}"
	require_proxies "${proxies[@]}"
	run_tests --test server -- --ignored --test-threads 3 "${proxies[@]/#/::}"
	;;
waiting-room) # Crowds behind nginx, on the release build; FULL_SIZE=1 can take an hour; needs nginx and an idle machine
	PATH+=:/usr/sbin
	require nginx "Debian's nginx"
	[[ ${BINARY:-} && ${LOADGEN:-} ]] || build_release --bin loadgen
	TEST_SERVER_BINARY=$(realpath -e "${BINARY:-$release/ticketing}")
	TEST_LOADGEN_BINARY=$(realpath -e "${LOADGEN:-$release/loadgen}")
	export TEST_SERVER_BINARY TEST_LOADGEN_BINARY
	# A crowd's TLS handshakes occupy a core in loadgen and one in nginx. The two large crowds need the whole machine.
	run_tests --test loadgen waiting_room::crowds -- --ignored --test-threads $((($(nproc) + 1) / 2)) \
		--skip largest_crowd --skip changes_and_faults || status=$?
	run_tests --test loadgen -- --ignored largest_crowd changes_and_faults
	exit "${status:-0}"
	;;
dashboard) # The dashboard in a real browser; needs chromium-driver
	require chromedriver "Debian's chromium-driver"
	build_debug --bin loadgen
	cargo test --locked -p ticketing-browser-tests --features browser -- --skip waiting_page --skip docs_site "${@:2}"
	;;
waiting-page) # The waiting page in a real browser; needs chromium-driver, caddy, nginx and traefik
	require chromedriver "Debian's chromium-driver"
	require_proxies caddy nginx traefik
	build_debug
	cargo test --locked -p ticketing-browser-tests --features browser waiting_page -- --test-threads 2
	;;
docs-site) # The documentation site in a real browser; needs chromium-driver, mdbook and lychee
	require chromedriver "Debian's chromium-driver"
	scripts/docs.sh
	cargo test --locked -p ticketing-browser-tests --features browser docs_site
	;;
alert-rules) # Unit tests of the alert rules; needs prometheus
	require promtool "Debian's prometheus"
	promtool check rules deploy/alerts/ticketing.yml
	promtool test rules deploy/alerts/ticketing_test.yml
	;;
deploy-unit) # Lints all shell scripts, and tests the logic of the deployment and of test-all; needs shellcheck, git and jq
	require shellcheck "Debian's shellcheck"
	shellcheck .ci/run {scripts,tests}/*.sh clients/conformance/{*.sh,drivers/*} deploy/*.sh deploy/{*,test/guests}/*.sh deploy/debian/*.p* deploy/service/*
	deploy/test/unit.sh
	tests/test-all.sh
	;;
deploy) # Deploys to simulated hosts; needs root, systemd, openssh-server and prometheus
	need_dist archive
	deploy/test/run.sh
	;;
dist-package) # Installs, upgrades and removes the Debian package in a clean root; needs as deploy, mmdebstrap and lintian
	require mmdebstrap "Debian's mmdebstrap"
	require lintian "Debian's lintian"
	need_dist archive deb
	ROOT_FS=$(mktemp -d -p /var/tmp)
	trap 'rm -rf --one-file-system "$ROOT_FS"' EXIT
	debian_root "${DEBIAN:-bookworm}" "$ROOT_FS" --include nginx
	ROOT_FS=$ROOT_FS CASES=package deploy/test/run.sh
	;;
dist-upgrade) # Upgrades a cluster from OLDER=FILE (default: the debug build) and rolls back, under load; needs as deploy
	need_dist archive deb
	[[ ${OLDER:-} ]] || build_debug
	OLDER=$(realpath -e "${OLDER:-$debug/ticketing}") CASES=upgrade deploy/test/run.sh
	;;
dist-libraries) # Installs each library from its package and runs its README's example; needs root and their toolchains
	need_dist archive go java php python rust typescript
	scripts/test-dist.sh libraries
	;;
dist-container) # Runs the image and the Compose file; needs root, podman, runc, netavark, aardvark-dns and podman-compose
	require podman-compose "Debian's podman-compose"
	need_dist archive image
	scripts/test-dist.sh container
	;;
guests-cluster) # Cuts the power of a cluster on each of KERNELS='5.10 6.1 6.12'; needs root, QEMU and mmdebstrap
	need_guests "${KERNELS:-5.10 6.1 6.12}"
	need_dist archive deb
	run_guests cluster
	;;
guests-service) # Thread placement, check-config and upgrades on 16 CPUs; needs as guests-cluster
	need_guests 6.12
	need_dist archive deb
	run_guests service
	;;
guests-arm) # The aarch64 archive and package; needs as guests-cluster, qemu-user-static and the cross toolchain
	require qemu-system-aarch64 "Debian's qemu-system-arm"
	need_guests '5.10 6.1 6.12-arm64-16k'
	ARCH='x86_64 aarch64' need_dist archive deb
	run_guests aarch64
	;;
guests-faults) # Fault tests on each of KERNELS=5.10; needs as guests-cluster
	need_guests "${KERNELS:-5.10}"
	need_dist archive
	build_debug --bin ticketing-powercut --bin cluster-tests
	server_tests=$(cargo test --workspace --locked --test server --no-run --message-format json-render-diagnostics |
		jq -r 'select(.profile.test).executable')
	export TEST_PROGRAMS=$IMAGES/programs
	install -Ds -t "$TEST_PROGRAMS" "$debug"/{ticketing-powercut,cluster-tests}
	install -s "$server_tests" "$TEST_PROGRAMS/server-tests"
	run_guests faults
	;;
workflows) # Lints the GitHub Actions workflows; needs actionlint, or Go to build it
	command -v actionlint >/dev/null || actionlint() { go run github.com/rhysd/actionlint/cmd/actionlint@v1.7.12 "$@"; }
	actionlint .github/workflows/*.yml
	;;
powercut)
	build_debug --bin ticketing-powercut
	powercut "$debug/ticketing"
	;;
powercut-nosync) # Checks that make powercut fails if the server does not sync; needs root
	dir=$target/no-sync
	build_debug --bin ticketing-powercut
	copy_workspace "$dir"
	patch --batch --forward --directory "$dir/source" --strip 1 <tests/powercut/no-sync.patch
	build_debug --manifest-path "$dir/source/Cargo.toml" --target-dir "$dir"
	if powercut "$dir/debug/ticketing" 2>&1 | tee "$dir/log"; then
		fail 'the test passed although the server does not sync'
	fi
	grep -qE ': in round ([2-9]|[1-9][0-9]+): ' "$dir/log" || fail 'the test failed before the first power loss'
	echo 'powercut-nosync: the test failed as expected'
	;;
glommio-fork) # The server's tests on glommio-ng, the community fork of glommio; downloads it
	dir=$target/glommio-fork fork_version=0.12.0
	copy_workspace "$dir"
	cd "$dir/source" || exit
	sed -i -e "s/^glommio = .*/glommio = { package = 'glommio-ng', version = '=$fork_version' }/" \
		-e 's/^glommio\.opt-level/glommio-ng.opt-level/' Cargo.toml
	unset RUST_TEST_THREADS RUST_TEST_NOCAPTURE
	export CARGO_TARGET_DIR=$dir TEST_SERVER_BINARY=$dir/debug/ticketing
	tests=(--package ticketing --package ticketing-node --lib --test server)
	cargo test "${tests[@]}" --no-run
	# A binary names the source files in which it can panic.
	linked=$(grep -aoE 'glommio[a-z-]*-[0-9.]+/src' "$TEST_SERVER_BINARY" | sort -u) || true
	[[ $linked == "glommio-ng-$fork_version/src" ]] || fail "the server has code from '$linked', not from the fork alone"
	echo "the server is linked with ${linked%/src}"
	cargo test "${tests[@]}" --no-fail-fast
	;;
sim)
	build_debug --bin sim
	[ -z "${SEED:-}" ] || exec "$debug/sim" --seed "$SEED"
	"$debug/sim" --count "${COUNT:-200}" --from "${FROM:-$(date +%s)}"
	;;
sim-mutants)
	build_debug --bin sim --features ticketing-sim/bugs
	"$debug/sim" --mutants --only "${ONLY:-}"
	;;
raft-mutants) # Checks that the randomized Raft test catches the injected safety bugs
	run_tests --lib raft::tests:: -- --ignored
	;;
sim-determinism) # Checks that seeds replay identically in debug and release builds
	build_debug --bin sim
	build_release --bin sim
	for profile in debug release; do
		"$target/$profile/sim" --hashes --count 60 --from 1 >"$target/sim-$profile.txt"
	done
	cmp "$target"/sim-{debug,release}.txt
	echo "$(wc -l <"$target/sim-debug.txt") seeds have the same event-log hash in both builds"
	;;
*)
	echo 'usage: make system-test SUITE=name'
	awk -F '[)] # ' '/^[a-z-]+[)] # / { printf "  %-16s %s\n", $1, $2 }' "$0"
	[ $# -eq 0 ] || fail "unknown suite $1"
	;;
esac
