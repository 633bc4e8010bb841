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

# eventually COMMAND...: retries until COMMAND succeeds.
eventually() {
	local deadline=$((SECONDS + 200))
	until "$@" > "$TEST_DIR/output" 2>&1; do
		((SECONDS < deadline)) || fail "$*: $(cat "$TEST_DIR/output")"
		sleep 1
	done
	cat "$TEST_DIR/output"
}

# kill_on_output TEXT COMMAND...: kills the command's process group as soon as it prints TEXT.
kill_on_output() {
	local pid
	# The redirection below happens in the background, perhaps after the first grep.
	: > "$TEST_DIR/output"
	setsid "${@:2}" > "$TEST_DIR/output" 2>&1 &
	pid=$!
	until grep -qF -- "$1" "$TEST_DIR/output"; do
		kill -0 "$pid" || { cat "$TEST_DIR/output"; fail "the command exited before printing: $1"; }
		sleep 0.05
	done
	kill -KILL -- "-$pid"
	wait "$pid" || true
	cat "$TEST_DIR/output"
}

# guide_block PAGE HEADING N: prints the Nth code block after a heading of a shipped guide.
guide_block() {
	sed "0,/^#.* $2\$/d" "$DOCS/guide/$1.md" | awk -v n="$3" '/^```/ { fences++; next } fences == 2 * n - 1' | grep .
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

# operate TARGET VARIABLE=VALUE...: runs a make target as the guide does. Make hides its command's exit code, so most
# cases that expect a failure call that command directly.
operate() { MAKEFLAGS='' make --no-print-directory -C "$TEST_DIR" INVENTORY="$INVENTORY" "$@"; }

# start_and_suspend TARGET VARIABLE=VALUE...: suspends the command after its first restart, like a laptop that goes to
# sleep. SUSPENDED is its process group, and its output is in the file `suspended`.
start_and_suspend() {
	# The redirection below happens in the background, perhaps after the first grep.
	: > "$TEST_DIR/suspended"
	MAKEFLAGS='' setsid make -C "$TEST_DIR" INVENTORY="$INVENTORY" MAJORITY_S=1 "$@" > "$TEST_DIR/suspended" 2>&1 &
	SUSPENDED=$!
	until grep -q 'restart with' "$TEST_DIR/suspended"; do
		kill -0 "$SUSPENDED" || fail "the command exited before a restart: $(cat "$TEST_DIR/suspended")"
		sleep 0.05
	done
	kill -STOP -- "-$SUSPENDED"
}

# end_leases HOST...: ends a suspended command's sessions and locks, as their timeout would.
end_leases() {
	local host
	for host; do on_host "$TEST_DIR" "$host" "pkill -f 'ticketing-deploy (lock|steps)\$'"; done
}

leader() { { "$BINARY" deploy status "$INVENTORY" || true; } | sed -n 's/^slot \([0-9]\) .* leader,.*/\1/p'; }

# lock_as CREDENTIAL KEY: takes a lock with a copy of the credential's client directory.
lock_as() {
	cp -aT "$INVENTORY.cluster/client-$1" "$TEST_DIR/copy"
	"$BINARY" lock "$2" --wait 10 --config "$TEST_DIR/copy/client.toml" -- true
}

# expect_scrapes NODES GATEWAYS SED FILE...: runs Prometheus with the documented config, edited by SED, until it has
# scraped that many targets. The FILEs are its tokens and CA. It runs in the network of host SCRAPER, if that is set.
expect_scrapes() {
	local pid dir enter=() deadline=$((SECONDS + 60))
	local query="(count(ticketing_locks_held) or vector(0)) == $1 and (sum(ticketing_gateway_ready) or vector(0)) == $2"
	[[ -z ${SCRAPER-} ]] || enter=(nsenter --net --target "$(< "$TEST_DIR/host-$SCRAPER/pid")")
	dir=$(mktemp -d -p "$TEST_DIR")
	(($# == 3)) || install -D -t "$dir/ticketing" "${@:4}"
	cp "$DEPLOY/alerts/ticketing.yml" "$dir"
	guide_block ../reference/metrics 'Metrics and alerts' 1 \
		| sed "s/10.0.0.1/10.99.0.10/; s/10.0.0.2/10.99.0.11/; s/10.0.0.3/10.99.0.12/; s/10.0.0.5/10.99.0.14/; $3" > "$dir/config.yml"
	"${enter[@]}" prometheus --config.file "$dir/config.yml" --storage.tsdb.path "$dir/data" \
		--web.listen-address 127.0.0.1:9090 --log.level warn &
	pid=$!
	until [[ $("${enter[@]}" promtool query instant http://127.0.0.1:9090 "$query" 2>&1) == '{} => '* ]]; do
		((SECONDS < deadline)) || fail "Prometheus did not scrape $1 nodes and $2 gateways"
		sleep 2
	done
	kill "$pid"
	wait "$pid"
}
# The documented edits for targets on loopback, and for those without TLS.
WITHOUT_TLS='/scheme:\|tls_config:/d'
ON_LOOPBACK='s/\["10.*:/["127.0.0.1:/'

# expect_only_root_gets_in HOST: follows the guide on a new installation of the package, and then tries each port and
# each file as another account.
expect_only_root_gets_in() {
	local as_nobody='setpriv --reuid nobody --regid nogroup --clear-groups' options='-s -o /dev/null -w %{http_code}'
	on_host "$TEST_DIR" "$1" "set -ex; $(guide_block installing 'Debian and Ubuntu' 1 | sed -n 's/^\$ \(sudo ticketing\)/\1/p')
		$(guide_block installing 'Debian and Ubuntu' 2)
		until $(guide_block installing 'Debian and Ubuntu' 3) | grep token; do sleep 0.5; done
		ticketing room create guarded --rate 600/min
		until curl -sf -H 'X-Forwarded-For: 192.0.2.1' 127.0.0.1:8226/rooms/guarded; do sleep 0.5; done
		ticketing room delete guarded
		ticketing credential add own --prefix own/ --config /etc/ticketing/ticketing.toml; systemctl reload ticketing
		until ticketing lock own/key --config /etc/ticketing/client-own/client.toml -- true; do sleep 0.5; done
		ticketing credential remove own --config /etc/ticketing/ticketing.toml; rm /etc/ticketing/.gitignore

		$as_nobody ticketing lock stolen --connect 127.0.0.1:5225 --tls-ca /etc/ticketing/ca.pem -- true 2>&1 | grep token
		[ \$($as_nobody curl $options --cacert /etc/ticketing/ca.pem https://127.0.0.1:7225/locks) = 401 ]
		[ \$($as_nobody curl $options http://127.0.0.1:7225/locks) -ge 400 ]
		[ \$($as_nobody curl $options -k https://127.0.0.1:8225/v1/rooms/close --json {}) = 401 ]
		[ \$($as_nobody curl $options http://127.0.0.1:8225/v1/rooms/close --json {}) -ge 400 ]
		cat /etc/ticketing*/*.token > secrets; sed --separate -n 3p /etc/ticketing*/loopback.key >> secrets
		{ $as_nobody grep -rlsFf - /etc/ticketing* /var/lib/ticketing /proc/[0-9]*/{cmdline,environ} < secrets || true; } > readable
		[ ! -s readable ] || { cat readable; exit 1; }
		! journalctl --unit 'ticketing*' --since \"\$(stat -c @%Y /etc/ticketing/ticketing.toml)\" | grep -Ff secrets -e 'without TLS'" \
		|| fail 'another account can use the new installation, or root cannot'
}

# The next functions follow the rooms guide. The caller defines `host COMMANDS`, which runs them on the proxy's host.

# rooms_guide HEADING N: the commands of a block, without any output that it shows.
rooms_guide() { guide_block rooms "$@" | awk 'sub(/^\$ /, "") { is_console = 1; print } !is_console'; }

# protect_shop ADDRESS: creates the room, and puts it in front of a shop. HTTPS uses the private CA /etc/nginx/ca.crt.
protect_shop() {
	local issue='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
	host "$(rooms_guide 'Create a room' 1 | tail -n 1)
		echo $1 shop.example.com >> /etc/hosts; cd /etc/nginx
		echo 'server { listen 8000; return 200 \$http_host; }' > sites-enabled/application
		$issue -subj /CN=CA -keyout ca.key -out ca.crt
		$issue -subj /CN=shop -keyout shop.key -out shop.crt -CA ca.crt -CAkey ca.key \
			-addext subjectAltName=DNS:shop.example.com -addext basicConstraints=CA:false
		$(rooms_guide 'Configure nginx' 1)
		cat shop.crt shop.key > /etc/ticketing-proxy/shop.pem
		$(rooms_guide 'Configure nginx' 3)
		grep 'worker_connections 16000' nginx.conf
		until curl -s shop.example.com/static/ | grep -x shop.example.com; do sleep 0.5; done"
	expect_exit 0 host "export CURL_CA_BUNDLE=/etc/nginx/ca.crt; $(rooms_guide 'Check it' 1); $(rooms_guide 'Check it' 2)"
	expect_output '{"state":"paused","number":1,'
	expect_output '200 OK'
	expect_output 'Set-Cookie: __Host-ticketing-sale='
}

branded_page() { guide_block rooms 'Brand or translate the page' 1; }

# A closed room issues no number, so this leaves the queue as it is.
expect_branded_page() {
	host 'sudo ticketing room close sale
		until curl -sk -H "Accept-Language: de" https://shop.example.com | grep Geschlossen; do sleep 0.5; done
		sudo ticketing room resume sale' || fail 'the page is not branded'
}

# expect_https_check COMMANDS: the health check succeeds only after COMMANDS, which add the shop's CA.
expect_https_check() {
	host "$(rooms_guide 'Add a health check' 1)
		until sudo ticketing room status sale | grep UnknownIssuer; do sleep 0.5; done
		$1
		until sudo ticketing room status sale | grep 'the check succeeds'; do sleep 0.5; done" || fail 'no health check over HTTPS'
}
ADD_SYSTEM_CA='cp /etc/nginx/ca.crt /usr/local/share/ca-certificates; update-ca-certificates'

LOAD_ADDRESSES='host-0.test:5225,host-1.test:5225,locks-2.test:5225'
LOAD_ARGS=(--tls-ca "${INVENTORY-}.cluster/ca.pem")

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
# write_broken_binary FILE [FILTER]: it passes the checks before a restart, and then fails. It reports the formats of
# the real binary, edited by the jq FILTER.
write_broken_binary() {
	cat > "$1" <<-END
		#!/bin/sh
		case \$1 in
		--version) echo ticketing 9.9.9 ;;
		formats) echo '$("$BINARY" formats | jq -c "${2:-.}")' ;;
		check-config) ;;
		*) exit 3 ;;
		esac
	END
	chmod +x "$1"
}
short_checksum() { sha256sum "$1" | cut -c 1-12; }

# expect_data_missing HOST TEXT: starts the service, which must log TEXT and keep retrying.
expect_data_missing() {
	on_host "$TEST_DIR" "$1" "rm -f /run/cursor; journalctl --sync; journalctl --quiet --lines 1 --cursor-file /run/cursor > /dev/null
		systemctl start ticketing
		until ((\$(journalctl --unit ticketing --after-cursor \"\$(cat /run/cursor)\" | grep -cF '$2') > 1)); do sleep 0.5; done" \
		|| fail "the node does not keep reporting: $2"
}
