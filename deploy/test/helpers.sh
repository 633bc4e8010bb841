# shellcheck shell=bash
# What the cases of the test are told with.

begin_case() { printf '\n== %s (%s s)\n' "$1" "$SECONDS"; }
fail() { echo "deploy-test: FAILED: $1" >&2; exit 1; }

# expect_output TEXT: the last command that was tried output so.
expect_output() { grep -qF -- "$1" "$TEST_DIR/output" || fail "it did not begin_case: $1"; }

# expect_exit CODE COMMAND...: runs it, shows and keeps what it says; it has to end with CODE. A function ends at the first
# step that fails, which it would not with `||` behind it.
expect_exit() {
	local code
	set +e
	(set -e; "${@:2}") > "$TEST_DIR/output" 2>&1
	code=$?
	set -e
	cat "$TEST_DIR/output"
	[[ $code -eq $1 ]] || fail "exit code $code instead of $1: ${*:2}"
}

# kill_on_output TEXT COMMAND...: kills it, with all that it has begun, as soon as it says that.
kill_on_output() {
	local pid
	setsid "${@:2}" > "$TEST_DIR/output" 2>&1 &
	pid=$!
	until grep -qF -- "$1" "$TEST_DIR/output"; do
		kill -0 "$pid" || { cat "$TEST_DIR/output"; fail "it ended before it output: $1"; }
		sleep 0.05
	done
	kill -KILL -- "-$pid"
	wait "$pid" || true
	cat "$TEST_DIR/output"
}

# Hosts as they come: nothing of an cluster_previous_version case is left on them.
wipe_hosts() {
	local host
	for host in 0 1 2 3 4; do
		on_host "$TEST_DIR" "$host" 'systemctl disable --now --quiet ticketing.service 2> /dev/null
			rm -rf /etc/systemd/system/ticketing.service /etc/ticketing /opt/ticketing /var/lib/ticketing/*
			systemctl daemon-reload; userdel ticketing 2> /dev/null; true'
	done
}

# All that a deployment could change on hosts 0 to 2: files with their times and owners, and the service's process.
state_of_hosts() {
	local host
	for host in 0 1 2; do
		on_host "$TEST_DIR" "$host" 'find /opt/ticketing /etc/ticketing /etc/systemd/system /var/lib/ticketing -maxdepth 2 \
			! -path "/var/lib/ticketing/*/*" -printf "%p %m %u %s %C@ %l\n" 2> /dev/null | sort; id ticketing 2> /dev/null
			systemctl show --property MainPID ticketing.service'
	done
}

# Where the load goes, and what else it needs.
LOAD_ADDRESSES=10.99.0.10:5225,10.99.0.11:5225,10.99.0.12:5225
LOAD_ARGS=()

# under_load COMMAND...: runs it while locks are taken and given back all the time. Each acquire has to be granted,
# and all that was answered has to fit together.
under_load() {
	local load code=0
	cp "$INVENTORY.cluster/slot-0/client.token" "$TEST_DIR/load.token"
	"$LOADGEN" steady --rate 200 --keys 50 --wait 20 --warm-up 0 --seconds 240 --prefix "load-$SECONDS" \
		--connect "$LOAD_ADDRESSES" "${LOAD_ARGS[@]}" --token-file "$TEST_DIR/load.token" \
		--identity "$("$BINARY" cluster fingerprint --dir "$INVENTORY.cluster")" \
		> "$TEST_DIR/load" 2> "$TEST_DIR/load.log" &
	load=$!
	sleep 2
	expect_exit 0 "$@"
	kill -INT "$load"
	wait "$load" || code=$?
	cat "$TEST_DIR/load"
	[[ $code -eq 0 ]] || { tail -n 20 "$TEST_DIR/load.log"; fail "the load found something problems (exit code $code)"; }
	# A release whose answer was lost with its connection is sent again, and finds the key given back already.
	grep -qxE 'acquires: [0-9]+ granted(, [0-9]+ release: not current)?' "$TEST_DIR/load" || fail 'not every acquire was granted'
}

# expect_version VERSION: by what the service's process is.
expect_version() {
	local host
	for host in 0 1 2; do
		on_host "$TEST_DIR" "$host" 'readlink /proc/$(systemctl show --property MainPID --value ticketing.service)/exe' \
			| grep -qF -- "$1" || fail "host $host does not run $1"
	done
}
short_checksum() { sha256sum "$1" | cut -c 1-12; }
