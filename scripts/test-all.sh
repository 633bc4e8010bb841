#!/usr/bin/env bash
# Runs every test, carrying on after failures. Skips the steps that have passed with the same inputs, unless FRESH=1.
# ONLY='step step' selects steps; LIST=1 only lists them.
. scripts/common.sh

STEP_TIMEOUT=60m
OPEN_FILES_MIN=16000
# Variables that describe the terminal or the login. Any other variable may affect a test.
SESSION_VARIABLES='_|SHLVL|OLDPWD|MFLAGS|MAKELEVEL|COLUMNS|LINES|LS_COLORS|STY|INVOCATION_ID|JOURNAL_STREAM|GPG_TTY'
SESSION_VARIABLES+='|XAUTHORITY|.*DISPLAY|(COLOR|MAKE_|GNOME_)?TERM.*|(DBUS_|SSH_|SUDO_|SYSTEMD_|TMUX|WINDOW|XDG_SESSION_).*'
# Variables that name a file or directory under test.
PATH_VARIABLES=(BINARY DIST DRIVER LOADGEN OLDER RUNNER TEST_LOADGEN_BINARY TEST_SERVER_BINARY)
logs=$target/test-all
fresh=${FRESH:-0}
read -ra selected <<<"${ONLY:-}"
# Other targets give ONLY another meaning.
unset ONLY FRESH MAKEFLAGS MAKEOVERRIDES
PATH+=:/usr/sbin:/sbin

steps=()
declare -A commands

# step NAME MAKE_ARGUMENTS...: the first definition of a name wins.
step() {
	[[ -z ${commands[$1]-} ]] || return 0
	steps+=("$1")
	local arguments=("${@:2}")
	commands[$1]="make --no-print-directory ${arguments[*]@Q}"
}

scenario() {
	step "cluster-$1" cluster-test "SCENARIO=$2"
}

# The suites, deployment cases and scenarios come from their sources, so new ones run by default.
define_steps() {
	local name
	for name in lint docs test test-clients sim sim-mutants powercut; do step "$name" "$name"; done
	step fuzz fuzz FUZZ_SECONDS=10
	# This step checks safety at full speed. `make bench` checks the rates.
	step bench-throughput bench SUITE=throughput 'ARGS=--loads pipelined,zipf --rounds 3 --seconds 1 --no-bounds'
	step bench-cost bench SUITE=cost
	step bench-rooms bench SUITE=rooms 'ARGS=--rounds 1'
	while read -r name; do
		[[ $name == deploy ]] || step "$name" system-test "SUITE=$name"
	done < <(sed -n 's/^\([a-z0-9-]*\)).*/\1/p' scripts/system-test.sh)
	while read -r name; do
		[[ $name =~ ^(run|package|upgrade)$ ]] || step "deploy-$name" system-test SUITE=deploy "CASES=$name"
	done < <(grep -l '^begin_case ' deploy/test/*.sh | xargs basename -s .sh)

	step cluster-failover failover ROUNDS=10
	scenario failover-permits 'failover --rounds 10 --permits 8'
	scenario failover-long-queue 'failover --rounds 2 --faults kill --waiters 10000'
	scenario failover-no-resume 'failover --rounds 1 --faults kill,freeze --keys 4 --no-resume --no-bounds'
	scenario chaos 'chaos --seconds 30'
	scenario chaos-sets 'chaos --seconds 30 --seed 2 --sets --shards 4'
	scenario stable-leader 'stable-leader --seconds 60'
	scenario network-delay 'network-delay --rounds 1 --shards 8'
	while read -r name; do scenario "$name" "$name"; done < <(
		sed -nE '/^enum Scenario/,/^}/ { /hide = true/ { n; d }; s/^    ([A-Z]\w*).*/\1/p }' tests/cluster/src/main.rs |
			sed -E 's/\B[A-Z]/-&/g; s/.*/\L&/'
	)
	[[ -n ${commands[cluster-identity]-} ]] || fail 'cannot find the scenarios in tests/cluster/src/main.rs'
}

# Prints what a step needs: `root`, or a command or path pattern followed by its Debian package.
needs_of() {
	case $1 in
	test | bounds | powercut* | cluster-*) echo root ;;&
	test | bounds | cluster-*) echo mkfs.ext4:e2fsprogs ;;&
	cluster-*) echo ip:iproute2 nft:nftables ;;&
	cluster-network-delay) echo iptables:iptables ;;
	*shop | test-clients) echo '/usr/lib/postgresql/*/bin/initdb:postgresql' ;;&
	*shop | test-clients | dist-libraries) echo python3:python3-venv ;;&
	powercut* | cluster-slow-cluster) echo /dev/fuse:fuse3 ;;&
	powercut-nosync) echo patch:patch ;;
	*shop) echo /usr/sbin/nginx:nginx ;;&
	php-shop) echo '/usr/sbin/php-fpm*:php-fpm' '/usr/lib/php/*/pdo_pgsql.so:php-pgsql' ;;&
	php-shop | test-clients | dist-libraries) echo composer:composer '/usr/lib/php/*/curl.so:php-curl' ;;&
	test-clients) echo phpunit:phpunit phpcs:php-codesniffer curl:curl jq:jq ruby:ruby ;;&
	test-clients | dist-libraries) echo go:golang zip:zip node:nodejs npm:npm javac:default-jdk-headless mvn:maven ;;&
	dist-*) echo root jq:jq objcopy:binutils ;;&
	dist-package) echo mmdebstrap:mmdebstrap lintian:lintian ;;&
	dist-package | dist-upgrade) echo dh:debhelper ;;&
	dist-container) echo podman:podman runc:runc podman-compose:podman-compose go:golang curl:curl ip:iproute2 ;;&
	dist-container) echo iptables:iptables /usr/lib/podman/netavark:netavark /usr/lib/podman/aardvark-dns:aardvark-dns ;;
	guests-*) echo root qemu-system-x86_64:qemu-system-x86 mmdebstrap:mmdebstrap cpio:cpio depmod:kmod xz:xz-utils ;;&
	guests-*) echo mkfs.ext4:e2fsprogs ssh:openssh-client ip:iproute2 jq:jq dh:debhelper ;;&
	guests-arm) echo aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu /usr/aarch64-linux-gnu/lib/libc.so:libc6-dev-arm64-cross ;;&
	guests-arm) echo qemu-system-aarch64:qemu-system-arm qemu-aarch64-static:qemu-user-static arch-test:arch-test ;;
	workflows) echo go:golang ;;
	waiting-room) echo nginx:nginx ;;
	proxies | waiting-page) echo nginx:nginx caddy:caddy traefik ;;&
	proxies) echo haproxy:haproxy ;;
	bench-cost) echo valgrind:valgrind ;;
	fuzz) echo c++:g++ ;;
	docs*) echo docs-tools ;;&
	dashboard* | docs-site | browser-shop | waiting-page) echo chromedriver:chromium-driver ;;
	alert-rules | cluster-alerts) echo prometheus:prometheus promtool:prometheus ;;
	cluster-lease-expiry) echo '/usr/lib/*/faketime:libfaketime' ;;
	deploy-unit) echo shellcheck:shellcheck git:git jq:jq ;;
	deploy-* | dist-package | dist-upgrade) echo root curl:curl objcopy:binutils jq:jq ip:iproute2 sshd:openssh-server sudo:sudo systemd-analyze:systemd openssl:openssl prometheus:prometheus ;;
	esac
}

check_prerequisites() {
	local name need
	local -A missing=()
	for name in "${selected[@]}"; do
		while read -r need; do
			case $need in
			root) ((EUID == 0)) || fail "step $name needs root" ;;
			traefik) command -v traefik >/dev/null || fail "step $name needs Traefik 3.7 or later, as from conda-forge" ;;
			docs-tools) scripts/docs.sh tools || exit ;;
			/*) compgen -G "${need%:*}" >/dev/null ;;
			python3:*) python3 -c 'import ensurepip' 2>/dev/null ;;
			*) command -v "${need%:*}" >/dev/null ;;
			esac || missing[${need#*:}]=1
		done < <(needs_of "$name" | tr ' ' '\n')
		[[ $name != bounds ]] || (($(ulimit -Hn) >= OPEN_FILES_MIN)) || fail "step $name needs ulimit -n $OPEN_FILES_MIN"
	done
	((${#missing[@]} == 0)) || fail "missing packages; on Debian, run apt-get install ${!missing[*]}"
}

# for_input_files COMMAND...: runs COMMAND on the files that Git does not ignore, and on those of PATH_VARIABLES.
for_input_files() {
	local name file
	{
		git ls-files -z --cached --others --exclude-standard --exclude="/${target#"$(pwd -P)"/}"
		for name in "${PATH_VARIABLES[@]}"; do printf '%s\0' "${!name-}"; done
	} | while IFS= read -rd '' file; do
		[[ ! -d $file ]] || find -L "$file" -type f -print0
		[[ ! -f $file ]] || printf '%s\0' "$file"
	done | sort -z | xargs -0 "$@" --
}

# Prints `NAME HASH` for everything that a result depends on. The variables may hold secrets.
inputs() {
	local name
	echo "commit $(git rev-parse HEAD)"
	echo "files $({ for_input_files sha256sum; for_input_files stat -Lc %a; } | sha256sum)"
	echo "steps $(sha256sum <<<"${commands[*]}")"
	echo "rustc $(rustc --version 2>&1 | sha256sum)"
	echo "kernel $(uname -r)"
	for name in $(compgen -e | grep -vxE "$SESSION_VARIABLES"); do echo "$name $(sha256sum <<<"${!name}")"; done
}

# Unlike `inputs`, this also reveals an edit that was undone.
change_times() { for_input_files stat -Lc '%z %n'; }

# Sets `key`, which identifies the inputs. It is empty if they are unknown.
identify_inputs() {
	local changed
	key=
	if [[ ! -e .git ]] || ! git rev-parse --verify HEAD >/dev/null; then
		echo 'this is not a Git checkout, so every step runs and no pass is recorded'
		return
	fi
	# The other callers would overlook a file that cannot be read.
	for_input_files sha256sum >/dev/null
	inputs >"$logs/inputs.new"
	if [[ -f $logs/inputs ]]; then
		changed=$(sort "$logs"/inputs{,.new} | uniq -u | cut -d ' ' -f 1 | sort -u | paste -sd ' ')
		[[ -z $changed ]] || echo "changed since the last run: $changed"
	fi
	mv "$logs"/inputs{.new,}
	key=$(sha256sum <"$logs/inputs")
}

# forget STEP...
forget() {
	local name
	for name; do rm -f "$logs/$name".{passed,log}; done
}

# A test that finds the machine unsuitable prints `skipped: REASON` and passes. Here that is a failure.
run_step() {
	local log=$logs/$1.log
	forget "$1"
	# This persists the records. Also, the writeback of an earlier step's files would stall the nodes' syncs.
	sync --file-system "$target"
	# `timeout` puts the step in its own process group, which Ctrl-C does not reach. However this script ends, the
	# kernel signals `timeout`, which stops the step and holds the lock until then.
	setpriv --pdeathsig TERM timeout --verbose --kill-after 10 "$STEP_TIMEOUT" \
		bash -c "exec ${commands[$1]} 9>&-" >"$log" 2>&1 </dev/null &
	wait $! && ! grep -aE '(^|\.\.\. )skipped: ' "$log"
}

run_steps() {
	local name record result note seconds began times total_s=0 reused=0 failed=()
	for name in "${selected[@]}"; do
		printf '%-27s ' "$name"
		record=$logs/$name.passed result=pass note=
		# The key comes last, so that a truncated record does not match.
		if [[ $key && -f $record && $(<"$record") =~ ^([0-9]+)\ "$key"$ ]]; then
			seconds=${BASH_REMATCH[1]} note=' (in an earlier run)' reused=$((reused + 1))
		else
			times=${key:+$(change_times || true)} began=$SECONDS
			run_step "$name" || result=FAIL
			seconds=$((SECONDS - began))
			if [[ $result == pass && $key && ($(inputs | sha256sum) != "$key" || $(change_times) != "$times") ]]; then
				result=FAIL note=' (it passed, but the files or the commit changed during this run)'
			fi
			[[ $result != pass || -z $key ]] || echo "$seconds $key" >"$record"
		fi
		[[ $result == pass ]] || failed+=("$name")
		total_s=$((total_s + seconds))
		printf '%s %5d s%s\n' "$result" "$seconds" "$note"
	done
	echo "$((${#selected[@]} - ${#failed[@]})) passed and ${#failed[@]} failed in $total_s s"
	((reused == 0)) || echo "this run took $SECONDS s and skipped $reused that had passed; FRESH=1 runs them again"
	((${#failed[@]} == 0)) || fail "repeat the failed steps with make test-all ONLY='${failed[*]}'"
}

define_steps
((${#selected[@]})) || selected=("${steps[@]}")
for name in "${selected[@]}"; do
	[[ -n ${commands[$name]-} ]] || fail "unknown step $name; choose from: ${steps[*]}"
	[[ -z ${LIST:-} ]] || printf '%-27s make %s\n' "$name" "${commands[$name]#* * }"
done
check_prerequisites
[[ -z ${LIST:-} ]] || exit 0

mkdir -p "$logs"
exec 9>"$logs.lock"
flock --nonblock 9 || { echo "waiting for another make test-all, which holds $logs.lock"; flock 9; }
echo "logs: $logs/STEP.log"
[[ $fresh == 0 ]] || forget "${selected[@]}"
identify_inputs
run_steps
