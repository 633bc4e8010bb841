# shellcheck shell=bash
# A sale that goes on while the nodes and the gateways change between the previous release and the files in DIST.
# The callers and the proxy belong to the previous release, and never change. PREVIOUS is the directory that
# scripts/previous-release.sh fills.

PREVIOUS_RELEASE=$PREVIOUS/files
PREVIOUS_BINARY=$PREVIOUS_RELEASE/bin/ticketing
LOADGEN=$PREVIOUS_RELEASE/bin/ticketing-loadgen
LOAD_ADDRESSES='host-0.test:5225,host-1.test:5225,host-2.test:5225'
# The callers' copy of the client directory of the credential `shop`.
CALLER=$TEST_DIR/caller
# With frequent snapshots, each version has to read the other's. The other settings keep a busy machine from causing
# shed acquires or a hung-disk report.
SETTINGS='[log]
snapshot_log_bytes = 262144
[limits]
queue_delay_ms = 60000
[raft]
disk_timeout_ms = 30000'

# shellcheck source=proxy.sh
source "$TESTS/upgrades/proxy.sh"
# shellcheck source=locks.sh
source "$TESTS/upgrades/locks.sh"
# shellcheck source=visitors.sh
source "$TESTS/upgrades/visitors.sh"
# shellcheck source=peers.sh
source "$TESTS/upgrades/peers.sh"

! cmp -s "$PREVIOUS_BINARY" "$BINARY" || fail 'DIST has the previous release itself'

print_logs() {
	local host
	for host in 0 1 2 3 4; do
		printf '\n-- the end of the logs of host %s\n' "$host"
		on_host "$TEST_DIR" "$host" "journalctl --quiet --output cat --unit 'ticketing*' --lines 60
			tail -n 10 /var/log/nginx/error.log" || true
	done
}
trap '(($? == 0)) || print_logs' EXIT

on() { on_host "$TEST_DIR" "$1" "set -e; $2"; }
# admin ARGUMENT...: runs `ticketing` on a node's host.
admin() { on "${ADMIN_HOST:-2}" "ticketing ${*@Q}"; }

# expect_running BINARY UNIT HOST...
expect_running() {
	local host
	for host in "${@:3}"; do
		[[ $(on "$host" "sha256sum < /proc/\$(systemctl show --property MainPID --value $2)/exe") == "$(sha256sum < "$1")" ]] \
			|| fail "$2 on host $host does not run $1"
	done
}

declare -A BACKGROUND_PIDS
# start_background NAME COMMAND...
start_background() {
	"${@:2}" > "$TEST_DIR/$1.log" 2>&1 &
	BACKGROUND_PIDS[$1]=$!
}
# expect_success NAME: waits for that command, and leaves what it printed for `expect_output`.
expect_success() {
	local code=0
	wait "${BACKGROUND_PIDS[$1]}" || code=$?
	cp "$TEST_DIR/$1.log" "$TEST_DIR/output"
	((code == 0)) || fail "$1 exited with code $code: $(tail -n 40 "$TEST_DIR/output")"
}
# stop_loadgen NAME
stop_loadgen() {
	kill -INT "${BACKGROUND_PIDS[$1]}" || true
	expect_success "$1"
}

# during_a_sale COMMAND...: COMMAND restarts each of the three nodes once, and neither callers nor visitors notice.
# It must end within the longest lease, which is 250 s.
during_a_sale() {
	local began
	SALE=$((${SALE:-0} + 1))
	issue_passes
	start_crowd
	issue_numbers
	mark_peer_logs
	start_callers
	began=$SECONDS
	hold_over_http
	hold_and_queue
	under_load "$@"
	echo "the locks have been held for $((SECONDS - began)) s of their 250"
	expect_locks_kept
	expect_http_lock_kept
	stop_callers
	expect_visitors_kept
	admit_crowd
	expect_numbers_enter
	expect_links_kept
}
