#!/usr/bin/env bash
# Tests the client libraries; see clients/conformance/README.md. It installs no toolchains.
. scripts/common.sh

read -ra languages <<<"${CLIENT:-rust go typescript java python}"
read -ra steps <<<"${STEPS:-lint test package conformance mixed}"

require_toolchain() {
	case $1 in
	rust) require cargo 'Rust' ;;
	go) require go 'Go 1.24 or later' ;;
	typescript) require node 'Node.js 20 or later' && require npm 'npm' ;;
	java) require javac 'JDK 17 or later' && require mvn 'Maven' ;;
	python) require python3 'Python 3.10 or later' ;;
	*) fail "unknown language $1; choose from rust, go, typescript, java and python" ;;
	esac
}

selected() {
	[[ " ${steps[*]} " == *" $1 "* ]]
}

announce() {
	printf '\n-- %s (%s s)\n' "$*" "$SECONDS"
}

drivers_of() {
	if [ "$1" = rust ]; then
		echo rust
	else
		compgen -G "clients/conformance/drivers/$1*" | xargs basename -a
	fi
}

scenarios() {
	cargo test --quiet --workspace --locked --test scenarios -- "$@"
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
			make --no-print-directory -C "clients/$1" "$step"
		fi
	done
)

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

drivers=
for language in "${languages[@]}"; do
	# `make lint` and `make test` cover the Rust client, and Cargo builds its driver.
	if [ "$language" != rust ]; then
		run_targets "$language"
		if selected conformance || selected mixed; then
			make --no-print-directory -C "clients/$language" driver
		fi
	fi
	drivers+=" $(drivers_of "$language")"
done

if selected conformance; then
	for driver in $drivers; do
		announce "$driver: conformance"
		# Most scenarios only wait for timers, so run more of them at once than there are cores.
		DRIVER=$driver scenarios --test-threads 6 "${ONLY:-}"
	done
fi
if selected mixed; then
	announce 'all drivers: leader kills and freezes'
	DRIVERS=$drivers scenarios --ignored --nocapture mixed::
fi
announce 'done'
