# shellcheck shell=bash
# Assertions and fixtures for the deployment tests.

begin_case() { printf '\n== %s (%s s)\n' "$1" "$SECONDS"; }
fail() { echo "deploy: FAILED: $1" >&2; exit 1; }

# expect_output TEXT: the last command printed TEXT.
expect_output() { grep -qF -- "$1" "$TEST_DIR/output" || fail "missing from the output: $1"; }

# expect_exit CODE COMMAND...: runs COMMAND, prints and saves its output, and checks its exit code. Avoids `||`,
# which would disable `set -e` if COMMAND is a function.
expect_exit() {
	local code
	set +e
	(set -e; "${@:2}") > "$TEST_DIR/output" 2>&1
	code=$?
	set -e
	cat "$TEST_DIR/output"
	[[ $code -eq $1 ]] || fail "exit code $code instead of $1: ${*:2}"
}

# kill_on_output TEXT COMMAND...: kills the command's process group as soon as it prints TEXT.
kill_on_output() {
	local pid
	setsid "${@:2}" > "$TEST_DIR/output" 2>&1 &
	pid=$!
	until grep -qF -- "$1" "$TEST_DIR/output"; do
		kill -0 "$pid" || { cat "$TEST_DIR/output"; fail "the command exited before printing: $1"; }
		sleep 0.05
	done
	kill -KILL -- "-$pid"
	wait "$pid" || true
	# An ssh command in flight has its own process group, and holds the lock until it ends.
	flock --wait 60 "$INVENTORY.cluster/lock" true
	cat "$TEST_DIR/output"
}

# guide_block PAGE HEADING N: prints the Nth code block after a heading of a shipped guide.
guide_block() {
	sed "1,/^#.* $2\$/d" "$DOCS/guide/$1.md" | awk -v n="$3" '/^```/ { fences++; next } fences == 2 * n - 1' | grep .
}

wipe_hosts() {
	local host
	for host in 0 1 2 3 4; do
		on_host "$TEST_DIR" "$host" 'systemctl disable --now --quiet ticketing.service 2> /dev/null
			systemctl disable --now --quiet ticketing-gateway.service 2> /dev/null
			rm -rf /etc/systemd/system/ticketing*.service /etc/ticketing{,-gateway} /usr/bin/ticketing /opt/ticketing /var/lib/ticketing/*
			systemctl daemon-reload; userdel ticketing 2> /dev/null; true'
	done
}

# Prints everything a deployment could change on hosts 0 to 2: file metadata, the user and the service's pid.
state_of_hosts() {
	local host
	for host in 0 1 2; do
		on_host "$TEST_DIR" "$host" 'find /opt/ticketing /etc/ticketing* /etc/systemd/system /var/lib/ticketing -maxdepth 2 \
			-path "/var/lib/ticketing/*" -prune -printf "%p %m %u %i\n" -o -printf "%p %m %u %s %C@ %l\n" 2> /dev/null | sort; id ticketing 2> /dev/null
			systemctl show --property MainPID ticketing{,-gateway}.service'
	done
}

# operate TARGET VARIABLE=VALUE...: runs a make target as the guide does. Make hides the scripts' exit codes, so cases
# that expect a failure call the scripts directly.
operate() { MAKEFLAGS='' make --no-print-directory -C "$TEST_DIR" INVENTORY="$INVENTORY" "$@"; }

leader() { { "$DEPLOY/status.sh" "$INVENTORY" || true; } | sed -n 's/^slot \([0-9]\) .* leader,.*/\1/p'; }

# lock_as CREDENTIAL KEY: takes a lock with a copy of the credential's client directory.
lock_as() {
	cp -aT "$INVENTORY.cluster/client-$1" "$TEST_DIR/copy"
	"$BINARY" lock "$2" --wait 10 --config "$TEST_DIR/copy/client.toml" -- true
}

# Runs Prometheus with the documented config until it has scraped hosts 0 to 2.
expect_scrapes() {
	local pid deadline=$((SECONDS + 60))
	mkdir -p "$TEST_DIR/prometheus/ticketing"
	cp "$INVENTORY.cluster/slot-0/"{ca.pem,read.token} "$TEST_DIR/prometheus/ticketing/"
	cp "$DEPLOY/alerts/ticketing.yml" "$TEST_DIR/prometheus/"
	sed '1,/^```yaml/d; /^```/,$d; s/10.0.0.1/10.99.0.10/; s/10.0.0.2/10.99.0.11/; s/10.0.0.3/10.99.0.12/' \
		"$DOCS/reference/metrics.md" > "$TEST_DIR/prometheus/config.yml"
	prometheus --config.file "$TEST_DIR/prometheus/config.yml" --storage.tsdb.path "$TEST_DIR/prometheus/data" \
		--web.listen-address 127.0.0.1:9090 --log.level warn &
	pid=$!
	until [[ $(promtool query instant http://127.0.0.1:9090 'count(ticketing_locks_held)' 2>&1) == '{} => 3 '* ]]; do
		((SECONDS < deadline)) || fail 'Prometheus did not scrape all three nodes'
		sleep 2
	done
	kill "$pid"
}

LOAD_ADDRESSES='host-0.test:5225,host-1.test:5225,locks-2.test:5225'
LOAD_ARGS=(--tls-ca "$INVENTORY.cluster/ca.pem")

# under_load COMMAND...: runs COMMAND during a loadgen run. Every acquire must be granted, and the history checker
# must pass.
under_load() {
	local load code=0
	cp "$INVENTORY.cluster/slot-0/client.token" "$TEST_DIR/load.token"
	"$LOADGEN" steady --rate 200 --keys 50 --wait 20 --warm-up 0 --seconds "$TIMEOUT_S" --prefix "load-$SECONDS" \
		--connect "$LOAD_ADDRESSES" "${LOAD_ARGS[@]}" --token-file "$TEST_DIR/load.token" \
		--identity "$("$BINARY" cluster fingerprint --dir "$INVENTORY.cluster")" \
		> "$TEST_DIR/load" 2> "$TEST_DIR/load.log" &
	load=$!
	sleep 2
	expect_exit 0 "$@"
	kill -INT "$load"
	wait "$load" || code=$?
	cat "$TEST_DIR/load"
	[[ $code -eq 0 ]] || { tail -n 20 "$TEST_DIR/load.log"; fail "loadgen failed with exit code $code"; }
	# A release is retried if its reply is lost, and the retry reports "not current".
	grep -qxE 'acquires: [0-9]+ granted(, [0-9]+ release: not current)?' "$TEST_DIR/load" || fail 'not every acquire was granted'
}

# expect_version VERSION: checks the running executable on hosts 0 to 2.
expect_version() {
	local host
	for host in 0 1 2; do
		on_host "$TEST_DIR" "$host" 'readlink /proc/$(systemctl show --property MainPID --value ticketing.service)/exe' \
			| grep -qF -- "$1" || fail "host $host does not run $1"
	done
}
short_checksum() { sha256sum "$1" | cut -c 1-12; }

# expect_data_missing HOST TEXT: starts the service, which must log TEXT and keep retrying.
expect_data_missing() {
	on_host "$TEST_DIR" "$1" "rm -f /run/cursor; journalctl --sync; journalctl --quiet --lines 1 --cursor-file /run/cursor > /dev/null
		systemctl start ticketing
		until ((\$(journalctl --unit ticketing --after-cursor \"\$(cat /run/cursor)\" | grep -cF '$2') > 1)); do sleep 0.5; done" \
		|| fail "the node does not keep reporting: $2"
}
