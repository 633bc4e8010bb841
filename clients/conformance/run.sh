#!/usr/bin/env bash
# Tests one library for `make client-LANGUAGE`: run.sh LANGUAGE STEP...
. scripts/common.sh

language=$1
# The gateway has tests but no library.
library=clients/${language/#gateway/conformance/gateway}
mapfile -t drivers < <(compgen -G "clients/conformance/drivers/$language*")
unset MAKEFLAGS

# The workspace's lints and tests cover the Rust client, and Cargo builds its driver.
make_library() { [[ $language == rust ]] || make --no-print-directory -C "$library" "$1"; }

scenarios() { env --chdir clients/conformance "$runner" "$@"; }

# conformance DRIVER: runs the scenarios that the driver's script selects.
conformance() {
	local filters all names
	read -ra filters < <(sed -n 's/^# scenarios: //p' "$1" | xargs -r) || filters=(--skip fake::)
	all=$(scenarios --list "${filters[@]}" | sed -n 's/: test$//p' | grep .) || fail "$1 selects no scenario"
	mapfile -t names < <(grep -F -- "${ONLY:-}" <<<"$all")
	echo "${1##*/}: ${#names[@]} scenarios"
	# Most scenarios only wait for timers, so more of them run at once than there are cores.
	((${#names[@]} == 0)) ||
		DRIVER=${1##*/} scenarios --quiet --test-threads "${THREADS:-6}" --exact "${names[@]}"
}

mkdir -p "$target"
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

for step in "${@:2}"; do
	printf '\n-- %s: %s (%s s)\n' "$language" "$step" "$SECONDS"
	case $step in
	lint | test | package) make_library "$step" ;;
	# `make test-clients` runs the mixed step once every driver is built.
	conformance | mixed) ((${#drivers[@]} == 0)) || make_library driver ;;&
	conformance)
		runner=$(test_binary scenarios)
		for driver in "${drivers[@]}"; do conformance "$driver"; done
		;;
	esac
done
