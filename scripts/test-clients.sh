#!/usr/bin/env bash
# Tests the client libraries; see clients/conformance/README.md. It installs no toolchains.
. scripts/common.sh

read -ra languages <<<"${CLIENT:-rust go typescript java python php gateway}"
read -ra steps <<<"${STEPS:-lint test package conformance mixed}"
# Most scenarios only wait for timers, so each language runs more of them at once than there are cores.
threads=${THREADS:-6}

require_toolchain() {
	case $1 in
	rust) require cargo 'Rust' ;;
	gateway) require_toolchain python && require curl 'curl' && require jq 'jq' && require ruby 'Ruby' ;;
	go) require go 'Go 1.24 or later' && require zip zip ;;
	typescript) require node 'Node.js 20 or later' && require npm 'npm' ;;
	java) require javac 'JDK 17 or later' && require mvn 'Maven' ;;
	python) require python3 'Python 3.10 or later' ;;
	php) require php 'PHP 8.2 or later' && require composer Composer && require phpunit PHPUnit &&
		require phpcs PHP_CodeSniffer ;;
	*) fail "unknown language $1; choose from rust, go, typescript, java, python, php and gateway" ;;
	esac
}

selected() {
	[[ " ${steps[*]} " == *" $1 "* ]]
}

announce() {
	printf '\n-- %s (%s s)\n' "$*" "$SECONDS"
}

# The gateway has tests but no library.
directory_of() {
	echo "clients/${1/#gateway/conformance/gateway}"
}

drivers_of() {
	compgen -G "clients/conformance/drivers/$1*" | xargs -r basename -a
}

scenarios() {
	(cd clients/conformance && "$runner" "$@")
}

# Lists the scenarios that a driver's script selects.
scenarios_of() {
	local filters
	read -ra filters < <(sed -n 's/^# scenarios: //p' "clients/conformance/drivers/$1" | xargs -r) || filters=(--skip fake::)
	scenarios --list "${filters[@]}" | sed -n 's/: test$//p' | grep . || fail "driver $1 selects no scenario"
}

# Runs a library's own targets against a new server, in a subshell that stops it on exit.
run_targets() (
	dir=$(mktemp -d -p "$target")
	coproc server {
		exec "$TEST_SERVER_BINARY" serve --data-dir "$dir/data" --durability memory --shards 1 \
			--listen 127.0.0.1:0 --admin 127.0.0.1:0 2>"$dir/log"
	}
	pid=$!
	trap 'kill "$pid" && wait "$pid"; rm -rf "$dir"' EXIT
	read -r _ _ _ _ address _ <&"${server[0]}" || fail "the server did not start: $(cat "$dir/log")"
	printf 'connect = ["%s"]\nresume = true\n' "$address" >"$dir/client.toml"
	export TEST_SERVER_ADDRESS=$address TEST_CLIENT_CONFIG=$dir/client.toml
	for step in lint test package; do
		if selected "$step"; then
			announce "$1: $step"
			make --no-print-directory -C "$(directory_of "$1")" "$step"
		fi
	done
)

clean_up() {
	for job in $(jobs -pr); do
		kill -- "-$job" || true
	done
	rm -rf "$logs"
}

test_language() {
	# `make lint` and `make test` cover the Rust client, and Cargo builds its driver.
	if [ "$1" != rust ]; then
		run_targets "$1"
		if [ -n "$runner" ] && [ -n "$(drivers_of "$1")" ]; then
			make --no-print-directory -C "$(directory_of "$1")" driver
		fi
	fi
	selected conformance || return 0
	for driver in $(drivers_of "$1"); do
		all=$(scenarios_of "$driver")
		mapfile -t names < <(grep -F -- "${ONLY:-}" <<<"$all")
		announce "$driver: ${#names[@]} scenarios"
		((${#names[@]} == 0)) || DRIVER=$driver scenarios --quiet --test-threads "$threads" --exact "${names[@]}"
	done
}

for step in "${steps[@]}"; do
	case $step in
	lint | test | package) ;;
	conformance) require_toolchain rust ;;
	mixed) require_toolchain rust && require_toolchain go ;;
	*) fail "unknown step $step; choose from lint, test, package, conformance and mixed" ;;
	esac
done
for language in "${languages[@]}"; do
	require_toolchain "$language"
done

mkdir -p "$target"
# shellcheck disable=SC2119
[ -n "${BINARY:-}" ] || build_debug
TEST_SERVER_BINARY=$(realpath -e "${BINARY:-$debug/ticketing}")
export TEST_SERVER_BINARY

runner=
if selected conformance || selected mixed; then
	require jq "Debian's jq"
	runner=${RUNNER:-$(cargo test --workspace --locked --test scenarios --no-run --message-format json-render-diagnostics |
		jq -r 'select(.target.name == "scenarios").executable')}
	runner=$(realpath -e "$runner")
fi

# The languages mostly wait for timers and downloads, so they run side by side. Job control gives each its own
# process group, so that an interrupt can stop its servers too.
logs=$(mktemp -d -p "$target")
trap clean_up EXIT
declare -A pids
set -m
for language in "${languages[@]}"; do
	: >"$logs/$language"
	test_language "$language" </dev/null >"$logs/$language" 2>&1 &
	pids[$language]=$!
done
set +m
failed=()
for language in "${languages[@]}"; do
	tail --lines +1 --follow --sleep-interval 0.1 --pid "${pids[$language]}" "$logs/$language"
	wait "${pids[$language]}" || failed+=("$language")
done
((${#failed[@]} == 0)) || fail "tests failed for: ${failed[*]}"

if selected mixed; then
	drivers=()
	for language in "${languages[@]}"; do
		for driver in $(drivers_of "$language"); do
			[[ $(scenarios_of "$driver") != *mixed::* ]] || drivers+=("$driver")
		done
	done
	# Otherwise the kernel writes back the builds during the test, which stalls the nodes' syncs for seconds.
	sync --file-system "$target"
	announce "leader kills and freezes: ${drivers[*]:-no driver takes part}"
	((${#drivers[@]} == 0)) || DRIVERS=${drivers[*]} scenarios --quiet --ignored --nocapture mixed::
fi
announce 'done'
