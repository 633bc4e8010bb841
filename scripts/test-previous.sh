#!/usr/bin/env bash
# Tests parts of the previous release against the debug build's nodes: test-previous.sh PART...
# A part is `proxy-files`, `gateway` or a library's language.
. scripts/common.sh

previous=$target/previous
previous_gateway=$PWD/scripts/previous-gateway.sh
export TEST_SERVER_BINARY=$debug/ticketing
unset MAKEFLAGS

# run_known TEST DIR FILTER...: runs those of the selected tests whose names the previous release has in DIR. The others
# may need newer features.
run_known() {
	local binary name part names=()
	binary=$(test_binary "$1")
	while read -r name; do
		for part in ${name//::/ }; do grep -rqw -- "$part" "$previous/source/$2" || continue 2; done
		names+=("$name")
	done < <("$binary" --list "${@:3}" | sed -n 's/: test$//p')
	((${#names[@]} > 0)) || fail "the previous release has none of the tests ${*:3}"
	"$binary" --quiet --include-ignored --test-threads "${THREADS:-3}" --exact "${names[@]}"
}

proxy_tests() { TEST_PROXY_FILES=$previous/files/share/ticketing/proxies run_known server tests/server gateway::proxies; }

# conformance DRIVER SCRIPT: the scenarios that SCRIPT selects, without those of fakes and scripted servers.
conformance() {
	local filters
	read -ra filters <<<"$(sed -n 's/^# scenarios: //p' "$2" | xargs)"
	echo "${1##*/}:"
	DRIVER=$1 THREADS=${THREADS:-6} run_known scenarios clients/conformance/tests \
		"${filters[@]}" --skip fake:: --skip replies:: --skip mixed::
}

drivers=$previous/source/clients/conformance/drivers
for part; do
	printf '\n-- %s of the previous release (%s s)\n' "$part" "$SECONDS"
	case $part in
	proxy-files) proxy_tests ;;
	gateway)
		TEST_SERVER_BINARY=$previous_gateway proxy_tests
		TEST_SERVER_BINARY=$previous_gateway conformance "$drivers/gateway" "$drivers/gateway"
		;;
	# It has no driver, and its own tests call a gateway.
	php)
		make --no-print-directory -C "$previous/source" client-php STEPS=test BINARY="$debug/ticketing" \
			CARGO_TARGET_DIR="$previous/target"
		;;
	rust)
		env --chdir "$previous/source" cargo build --workspace --locked --bin rust-driver --target-dir "$previous/target"
		conformance "$previous/target/debug/rust-driver" "$drivers/rust"
		;;
	*)
		make --no-print-directory -C "$previous/source/clients/$part" driver
		for driver in "$drivers/$part"*; do
			[[ $driver == *-fake ]] || conformance "$driver" "$driver"
		done
		;;
	esac
done
