#!/usr/bin/env bash
# Unit tests of inventory parsing, preflight checks, planning and health checks. They need no hosts.
set -euo pipefail
# shellcheck source=../lib/all.sh
source "$(dirname "$0")/../lib/all.sh"
CASE_COUNT=0

fail() { echo "deploy-unit: FAILED: $1" >&2; exit 1; }

# inventory TEXT: parses TEXT as an inventory, writing errors to $WORK/output.
inventory() {
	CASE_COUNT=$((CASE_COUNT + 1))
	echo "$1" > "$WORK/inventory"
	read_inventory "$WORK/inventory" 2> "$WORK/output"
}

# refused_inventory TEXT ERROR
refused_inventory() {
	! inventory "$1" || fail "invalid inventory accepted: $1"
	grep -qF -- "$2" "$WORK/output" || fail "expected the error \"$2\", got: $(cat "$WORK/output")"
}

THREE=$'node 10.0.0.1\nnode 10.0.0.2\nnode 10.0.0.3'
inventory "$THREE" || fail "$(cat "$WORK/output")"
[[ "${CLIENT[*]}" == '10.0.0.1:5225 10.0.0.2:5225 10.0.0.3:5225' && ${DATA[2]} == /var/lib/ticketing ]] || fail 'wrong node defaults'
inventory $'# a comment\nnode a user=admin port=2222 client=[fd00::1]:5225 peer=[fd00::1]:6225 # another\nnode 10.0.0.2\nnode 10.0.0.3' \
	|| fail "$(cat "$WORK/output")"
[[ ${SSH_USER[0]} == admin && ${SSH_PORT[0]} == 2222 && ${LINE[0]} -eq 2 && $(host_of "${PEER[0]}") == fd00::1 ]] || fail 'wrong node options'
read_inventory "$(dirname "$0")/../example.inventory" || fail 'example.inventory is invalid'
refused_inventory $'node 10.0.0.1\nnode 10.0.0.2' '3 or 5'
refused_inventory "$THREE"$'\nnode 10.0.0.4' '3 or 5'
refused_inventory $'node 10.0.0.1\nnode 10.0.0.1\nnode 10.0.0.3' 'listed twice'
refused_inventory $'node 10.0.0.1\nnode 10.0.0.1 client=10.0.0.1:5226 peer=10.0.0.1:6226\nnode 10.0.0.3' 'one node per host'
refused_inventory $'node db-1 peer=db-1\nnode 10.0.0.2\nnode 10.0.0.3' 'line 1'
refused_inventory "$THREE"$'\ntls no' 'expected on or off'
refused_inventory "$THREE"$'\nsettings missing.toml' 'cannot read the file'
refused_inventory "$THREE"$'\nnodes 4' 'line 4'
refused_inventory $'node 10.0.0.1 dta=/srv\nnode 10.0.0.2\nnode 10.0.0.3' 'unknown setting: dta=/srv'
refused_inventory $'node 10.0.0.1 data=/home/t\nnode 10.0.0.2\nnode 10.0.0.3' 'not allowed by the service'
refused_inventory $'node 10.0.0.1 data=/srv/../etc\nnode 10.0.0.2\nnode 10.0.0.3' 'an absolute path'
refused_inventory $'node 10.0.0.1 data=/srv/$(reboot)\nnode 10.0.0.2\nnode 10.0.0.3' 'an absolute path'
refused_inventory $'node -oProxyCommand=reboot\nnode 10.0.0.2\nnode 10.0.0.3' 'missing or invalid host'
GATEWAY=$'\ngateway 10.0.0.1 credential=shop'
inventory "$GATEWAY prefix=a/ prefix=b/ rooms=off"$'\n'"$THREE" || fail "$(cat "$WORK/output")"
[[ "${HOST[1]} $(listeners_of "${GATEWAYS[0]}") ${PREFIXES[FIRST_GATEWAY]}" == '10.0.0.2 listen=127.0.0.1:8225 a/ b/' ]] \
	|| fail 'wrong gateway options'
inventory "$THREE$GATEWAY trusted-proxy=10.0.0.0/8 trusted-proxy=2001:DB8::/32,::1" || fail "$(cat "$WORK/output")"
gateway_files "$FIRST_GATEWAY" > /dev/null
grep -q '127.0.0.1:8226 --tls-cert gateway.pem --tls-key gateway.key --trusted-proxy=10.0.0.0/8 --trusted-proxy=2001:DB8::/32,::1$' \
	"$WORK/$FIRST_GATEWAY.service" || fail 'wrong flags in the unit'
# The suites with hosts deploy from the release files, which have another layout.
pack_shared_files
tar -tf "$WORK/shared.tar" page.html proxies/rooms/plugins-local/src/unavailable/.traefik.yml > /dev/null
refused_inventory "$THREE"$'\ngateway web' 'needs a credential'
refused_inventory "$THREE$GATEWAY$GATEWAY" 'one gateway per host'
refused_inventory "$THREE$GATEWAY prefix=" 'empty setting: prefix='
refused_inventory "$THREE$GATEWAY rooms=8226" 'is not HOST:PORT'
refused_inventory "$THREE$GATEWAY rooms=0.0.0.0:8225" 'need different ports'
refused_inventory "$THREE$GATEWAY listen=0.0.0.0:7225" 'both use port 7225'
refused_inventory "$THREE$GATEWAY drain-delay=1|e" 'invalid value'
refused_inventory "$THREE$GATEWAY template=missing" 'cannot read the file'

inventory "$THREE"
GOOD='clock_ms=1000000
io_uring_disabled=0
systemd=yes
open_files=262144
file_system=ext2/ext3
free_mib=50000
binary_free_mib=50000
port_client=free
port_peer=free
port_admin=ours
address_client=yes
address_peer=yes
address_admin=yes
command=/opt/ticketing/current/ticketing
cluster=
data=none'

# preflight_with FACTS [PLACED]: runs the preflight checks on GOOD, overridden by FACTS.
preflight_with() {
	FACT=()
	record_facts 0 <<< "$GOOD"$'\n'"$1"
	record_clock_skew 0 999900 1000100
	preflight 0 1234567890abcdef1234567890abcdef "${2-0}"
}

# refused FACTS ERROR [PLACED]: ERROR is the only problem reported.
refused() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(preflight_with "$1" "${3-0}")
	[[ $output == *"$2"* && $output != *$'\n'* ]] || fail "$1: got \"$output\" instead of \"$2\""
}

# accepted FACTS [PLACED]: no problem is reported.
accepted() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(preflight_with "$1" "${2-0}") || fail "$1: preflight exited with an error"
	[[ -z $output ]] || fail "$1: got \"$output\""
}

accepted ''
accepted $'data=present\ncluster=1234567890abcdef1234567890abcdef' 1
refused io_uring_disabled=2 'io_uring is disabled'
refused io_uring_disabled=1 'io_uring is disabled'
refused systemd=no 'systemd is not running'
refused open_files=1024 'open file limit is 1024'
refused file_system=btrfs 'is on btrfs'
refused file_system=tmpfs 'is on tmpfs'
refused free_mib=2047 'has only 2047 MiB'
refused binary_free_mib=10 '/opt has only 10 MiB'
refused clock_ms=1001200 "clock differs from this machine's by 1100 ms"
refused clock_ms=998000 "clock differs from this machine's by -1900 ms"
accepted clock_ms=1001100
refused port_client=taken 'client address 10.0.0.1:5225 is in use'
refused port_admin=taken 'admin address 127.0.0.1:7225 is in use'
refused address_peer=no '10.0.0.1:6225 is not an address of this host'
refused cluster=ffffffffffffffffffffffffffffffff 'a node of another cluster'
refused other_command=/usr/local/bin/ticketing 'would hide the deployed binary'
refused $'package=installed\nsingle_problem=the single node has 1 room' 'the single node has 1 room'
refused active=active 'still runs an earlier node'
refused data=none 'the data directory is missing' 1
refused data=retired 'is retired' 1
refused data=no_identity 'has no identity file'
refused data=damaged 'the data is damaged' 1
refused data=memory_lost 'the log was in memory only' 1

# An interrupted replacement resumes unless the new node has lost its data.
lost() { CASE_COUNT=$((CASE_COUNT + 1)); record_facts 0 <<< "data=$1"; is_lost 0 "$2"; }
for state in retired damaged memory_lost no_identity none; do lost "$state" 1 || fail "data=$state should count as lost"; done
! lost present 1 || fail 'an intact node counts as lost'
! lost none 0 || fail 'a node that is not installed yet counts as lost'

# expect_data_state STATE UNIT [JOURNAL]: probes a data directory last locked by pid 77, with stubs for systemctl
# (UNIT is a list of NAME=VALUE properties) and journalctl.
expect_data_state() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(PATH=$WORK/host:$PATH UNIT=$2 JOURNAL=${3-} bash "$DEPLOY_DIR/remote/probe.sh" ticketing "$WORK/data" node-1 client=127.0.0.1:1)
	[[ ${output##*$'\n'} == "data=$1" ]] || fail "$2: ${output##*$'\n'} instead of data=$1"
}
mkdir -p "$WORK/host" "$WORK/data/node-1"
touch "$WORK/data/node-1/identity"
echo 77 > "$WORK/data/node-1/lock"
printf '#!/bin/sh\n[ "$1" != show ] || for word in $UNIT; do [ "${word%%%%=*}" != "$3" ] || echo "${word#*=}"; done\n' > "$WORK/host/systemctl"
printf '#!/bin/sh\n[ "$4" != _SYSTEMD_INVOCATION_ID=ab ] || echo "$JOURNAL"\n' > "$WORK/host/journalctl"
chmod +x "$WORK/host/systemctl" "$WORK/host/journalctl"
expect_data_state present ''
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=0'
expect_data_state damaged 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=13'
# Status 13 does not mean damaged data if it is a signal number, if it came from an earlier node on the host, or
# if the node has restarted since.
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=2 ExecMainStatus=13'
expect_data_state present 'MainPID=0 ExecMainPID=76 ExecMainCode=1 ExecMainStatus=13'
expect_data_state present 'MainPID=78 ExecMainPID=78 ExecMainCode=0 ExecMainStatus=0'
# Take the message from the server's source, so that rewording it fails this test.
MEMORY_LOST_MESSAGE=$(grep -F 'the machine went down while this node' "$DEPLOY_DIR/../raftlog/src/error.rs")
expect_data_state memory_lost 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12 InvocationID=ab' "$MEMORY_LOST_MESSAGE"
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12 InvocationID=ab' 'the configuration file says slot 2'
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12 InvocationID=cd' "$MEMORY_LOST_MESSAGE"

# expect_plan FACTS STEPS: checks the plan for a running node, overridden by FACTS. Reads wanted files from stdin.
expect_plan() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	FACT=()
	record_facts 0 <<< "$GOOD"$'\nuser=yes\nenabled=enabled\nactive=active\ncurrent=versions/1\ndata=present\n'"$1"
	output=$(plan 0 1 1 "$0" | sed "s|^file [^ ]* \([^ ]*\) .*|file \1|")
	[[ ${output//$'\n'/, } == "$2" ]] || fail "$1: planned \"$output\" instead of \"$2\""
}

# A new node must not use a binary left on the host by another node.
expect_plan $'data=none\nactive=inactive\ncurrent=versions/0' 'binary 1, use 1, data, start' < /dev/null
expect_plan 'current=versions/0' '' < /dev/null
expect_plan 'command=' link < /dev/null

# An obsolete token is removed; unrelated files are kept.
expect_plan $'file /etc/ticketing/client-previous.token=1 600 ticketing\nfile /etc/ticketing/mine.pem=1 600 ticketing' \
	'remove /etc/ticketing/client-previous.token, reread' < /dev/null
expect_plan 'file /etc/ticketing/shop-old.token=1 600 ticketing' 'remove /etc/ticketing/shop-old.token, reread' < /dev/null
# A running node reloads new tokens and certificates, even after an interrupted run. A stopped node is just started.
for name in admin.token node.pem node.key credentials.toml; do
	expect_plan '' "file /etc/ticketing/$name, reread" <<< "$0 /etc/ticketing/$name 600 ticketing"
done
expect_plan '' 'file /etc/ticketing/ticketing.toml' <<< "$0 /etc/ticketing/ticketing.toml 644 root"
expect_plan "file $RELOAD_MARKER=1 644 root" reread < /dev/null
expect_plan $'active=inactive\nfile '"$RELOAD_MARKER=1 644 root" start < /dev/null

# versions CURRENT/PREVIOUS...: sets each slot's links. An empty version means no link.
versions() {
	local slot=0 word
	FACT=()
	for word in "$@"; do
		record_facts "$slot" <<< "current=versions/${word%/*}"$'\n'"previous=${word#*/}"
		slot=$((slot + 1))
	done
}

# expect_rollback_target EXPECTED NEW_VERSION CURRENT/PREVIOUS...
expect_rollback_target() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	versions "${@:3}"
	output=$(rollback_target "$2")
	[[ $output == "$1" ]] || fail "upgrade from ${*:3} to $2: rollback target \"$output\" instead of \"$1\""
}

expect_rollback_target v1 v2 v1/ v1/ v1/
expect_rollback_target v2 v3 v2/v1 v2/v1 v2/v1
# The upgrade to v2 stopped at the first node, so v2 is not a rollback target.
expect_rollback_target v1 v3 v2/v1 v1/v1 v1/v1
# Repeating an upgrade keeps the target.
expect_rollback_target v1 v2 v2/v1 v2/v1 v2/v1
expect_rollback_target v1 v2 v2/v1 v1/v1 v1/v1
expect_rollback_target '' v1 v1/ v1/ v1/
# The `previous` link on a replacement host may be missing or stale.
CASE_COUNT=$((CASE_COUNT + 1))
versions v2/v1 v2/ v2/v1
[[ $(cluster_previous_version) == v1 ]] || fail 'a missing link prevents the rollback'
versions v2/v0 v2/v1 v2/v1
[[ $(cluster_previous_version) == v1 ]] || fail 'a stale link determines the rollback target'

(DATA[0]=/srv/fast-disk; wanted_files 0 slot-0 "$WORK/unit" > /dev/null)
grep -qxF 'Wants=srv.mount srv-fast\x2ddisk.mount' "$WORK/unit/ticketing.service" || fail "the unit does not want the data's mounts"
! grep -E 'var.lib|ticketing-state' "$WORK/unit/ticketing.service" || fail "the unit has the package's paths"

# Executors are pinned unless the settings say otherwise.
cores_with() (
	# shellcheck disable=SC2317 # node_config calls them
	{ node_id() { :; }; cluster_id() { :; }; }
	inventory "$THREE"
	SETTINGS=$1 node_config 0 slot-0 | grep '^cores'
)
echo 'cores = [3, 2]' > "$WORK/settings.toml"
[[ $(cores_with '') == 'cores = "pinned"' ]] || fail 'not pinned by default'
[[ $(cores_with "$WORK/settings.toml") == 'cores = [3, 2]' ]] || fail 'the cores setting is ignored'

# Only changes that cannot be reloaded need a restart.
TOML=$WORK/ticketing.toml
restarts() { CASE_COUNT=$((CASE_COUNT + 1)); needs_restart 0 file "$TOML" "/etc/ticketing/$1" 644 root; }
printf 'slot = 0\ncores = "any"\n' > "$TOML"
record_facts 0 <<< "active=active"$'\n'"settings=$(settings_sum < "$TOML")"
printf 'slot = 0\nprevious_client_token_file = "client-previous.token"\ncores = "any"\n' > "$TOML"
! restarts ticketing.toml || fail 'a token rotation should not need a restart'
! restarts client.token || fail 'a new token should not need a restart'
restarts ticketing.service || fail 'a changed unit should need a restart'
echo 'shards = 2' >> "$TOML"
restarts ticketing.toml || fail 'a changed setting should need a restart'
record_facts 0 <<< active=inactive
! restarts ticketing.toml || fail 'a stopped node should not need a restart'

# Files are installed before the config that refers to them.
STATE=$WORK/cluster
mkdir -p "$STATE/slot-0" "$STATE/client"
ID=00000000000000000000000000000001
echo "{ \"cluster_id\": \"$ID\", \"node_ids\": [\"$ID\", \"$ID\", \"$ID\"] }" > "$STATE/cluster.json"
touch "$STATE/slot-0/"{client,client-previous,peer,admin}.token "$STATE/slot-0/node.pem"
CASE_COUNT=$((CASE_COUNT + 1))
output=$(wanted_files 0 slot-0 "$WORK/0" | sed 's|.*/ticketing/\([^ ]*\) .*|\1|; s|.*/||' | tr '\n' ' ')
[[ $output == 'admin.token client-previous.token client.token peer.token node.pem ticketing.toml ticketing.service '* ]] \
	|| fail "wrong file order: $output"

# Detects a token that was changed in the directory of a replaced node instead of the current one.
same() { CASE_COUNT=$((CASE_COUNT + 1)); same_tokens > "$WORK/output"; }
mkdir -p "$STATE/slot-1" "$STATE/slot-1-12345678" "$STATE/slot-2"
for dir in slot-0 slot-1 slot-1-12345678 slot-2; do
	rm -f "$STATE/$dir/"*.token
	for kind in client peer admin; do echo "$kind" > "$STATE/$dir/$kind.token"; done
done
echo slot-1-12345678 > "$STATE/slot-1.now"
same || fail "identical tokens were rejected: $(cat "$WORK/output")"
for dir in slot-0 slot-1 slot-2; do echo new > "$STATE/$dir/peer.token"; done
! same || fail 'a different peer token was not detected'
[[ $(cat "$WORK/output") == "peer.token differs between $STATE/slot-0 and $STATE/slot-1-12345678" ]] || fail "$(cat "$WORK/output")"
echo new > "$STATE/slot-1-12345678/peer.token"
for name in credentials.toml credential-a.token; do
	touch "$STATE/slot-2/$name"
	! same || fail "$name on only one node was not detected"
	rm "$STATE/slot-2/$name"
done
echo client > "$STATE/slot-2/client-previous.token"
! same || fail 'a previous token on only one node was not detected'

# The operator's additions to client.toml are preserved.
CASE_COUNT=$((CASE_COUNT + 1))
printf 'connect = ["10.0.0.9:5225"]\ntls_ca = "ca.pem"\n' > "$STATE/client/client.toml"
SETTINGS=$WORK/settings
echo '[tls]' > "$SETTINGS"
write_client_config
grep -qx 'tls_ca = "ca.pem"' "$STATE/client/client.toml" || fail 'tls_ca is gone from client.toml'
grep -qx 'resume = true' "$STATE/client/client.toml" || fail 'client.toml does not enable resuming'
[[ $(grep -c '^connect' "$STATE/client/client.toml") -eq 1 && $(client_config "$STATE/client/client.toml") == "$(cat "$STATE/client/client.toml")" ]] \
	|| fail "client.toml: $(cat "$STATE/client/client.toml")"
! lacks_tls_ca || fail 'tls_ca was wrongly reported missing'
sed -i 's/^tls_ca/# tls_ca/' "$STATE/client/client.toml"
lacks_tls_ca || fail 'the missing tls_ca was not reported'
SETTINGS=''

# expect_tls SECTIONS CA_LINES: counts the TLS settings in a node's config and in client.toml.
expect_tls() {
	CASE_COUNT=$((CASE_COUNT + 1))
	write_client_config
	[[ "$(node_config 0 slot-0 | grep -c 'tls]') $(grep -c ^tls_ca "$STATE/client/client.toml")" == "$*" ]] || fail "wrong configs with tls $TLS"
}
expect_tls 2 1
TLS=off expect_tls 0 0
SETTINGS=$WORK/settings expect_tls 1 0

# expect_enabled SETTING...: exactly these top-level settings are true.
expect_enabled() {
	CASE_COUNT=$((CASE_COUNT + 1))
	[[ $(node_config 0 slot-0 | sed -n '/^\[/,$d; s/ = true$//p' | paste -sd ' ') == "$*" ]] || fail "expected only $*"
}
expect_enabled require_read_token admin_tls
TLS=off expect_enabled require_read_token allow_cleartext
SETTINGS=$WORK/settings expect_enabled require_read_token admin_tls
! certify 0 slot-0 2> "$WORK/output" || fail 'TLS was enabled for a cluster without a CA'

# The layout of cluster.json does not matter, but damage is reported.
CASE_COUNT=$((CASE_COUNT + 1))
echo '{"added":[{"node_id":"ab12"},{"node_id":"cd34"}],"node_ids":["a","b","c"],"cluster_id":"d"}' > "$STATE/cluster.json"
[[ "$(require_cluster; cluster_id) $(node_id 1 slot-1) $(node_id 1 slot-1-cd)" == 'd b cd34' ]] || fail 'cluster.json is misread'
for text in '' '{}' '{"node_ids": ["a", "b", "c"]'; do
	echo "$text" > "$STATE/cluster.json"
	[[ $(require_cluster 2>&1) == *'is damaged'* ]] || fail "cluster.json was accepted: $text"
done

# with SLOT=SED... -- COMMAND...: edits the verdicts of a healthy cluster led by slot 1, polls it, and runs COMMAND.
# STATUS_CODE and HELP_CODE are the exit codes of the hosts' binaries.
with() (
	local replies=('self 0 follower' $'self 1 leader\nspare 0\nspare 1\nspare 2' 'self 2 follower')
	while [[ $1 != -- ]]; do
		replies[${1%%=*}]=$(sed "${1#*=}" <<< "${replies[${1%%=*}]}")
		shift
	done
	# shellcheck disable=SC2317 # Called by poll_cluster.
	as_root() {
		[[ $* != *--help ]] || return "${HELP_CODE-0}"
		echo "${replies[$1]}"
		echo 'no token' >&2
		return "${STATUS_CODE-0}"
	}
	poll_cluster
	"${@:2}"
)

# expect PATTERN ARGUMENT...: checks the output of `with`.
expect() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(with "${@:2}" 2>&1) || output+=' (failed)'
	# shellcheck disable=SC2053 # It is a pattern.
	[[ $output == $1 ]] || fail "${*:2}: got \"$output\" instead of \"$1\""
}

# reports OBSERVER SLOT: a change that adds a problem.
reports() { echo "$1=\$a unhealthy $2 slot $2 is slow"; }

expect '' -- health_problems
expect '' '1=$a verdict-of-a-newer-release 0 text' -- health_problems
expect 'slot 2 (10.0.0.3) is not responding' 2=d -- health_problems
expect 'slot 2 (10.0.0.3) is not responding' '2=c ticketing 9.9.9' -- health_problems
expect 'the cluster has no leader' 1=s/leader/leaderless/ -- health_problems
expect 'slot 0 (10.0.0.1) is slow' "$(reports 0 0)" "$(reports 2 0)" -- health_problems
expect 'slot 0 (10.0.0.1) is slow' "$(reports 2 0)" -- health_problems
expect '' "$(reports 2 0)" -- node_problems 0
expect 'slot 0 (10.0.0.1) is slow' "$(reports 1 0)" -- node_problems 0
# The excluded node is no observer either, unless it leads.
expect '' "$(reports 1 0)" "$(reports 0 2)" -- health_problems 0
expect 'slot 0 (10.0.0.1) is slow' "$(reports 1 0)" -- health_problems 1
SKIPPED[2]=lost
expect '' 2=d "$(reports 1 2)" -- health_problems
SKIPPED=()
expect 'slot 1 (10.0.0.2) cannot reach a:1: timed out' '1=$a disconnected 0 a:1: timed out' '2=$a disconnected 0' -- dial_errors

expect '' 2=d "$(reports 1 2)" -- majority_problems 2
expect '*without slot 2:?slot 0 (10.0.0.1) is slow' '1=/spare 2/d' "$(reports 1 0)" -- majority_problems 2
expect '*has no leader' 1=d -- majority_problems 2

unavailable_slots() { for slot in 0 1 2; do ! is_unavailable "$slot" || printf %s "$slot"; done; }
expect '' -- unavailable_slots
expect 2 2=d '1=$a disconnected 2' -- unavailable_slots
expect 012 0=s/follower/leaderless/ 1=d 2=d -- unavailable_slots
# A node or the leader is unreachable only from this machine.
expect '' 2=d -- unavailable_slots
expect '' 1=d '0=$a disconnected 1' -- unavailable_slots

# A broken connection may have truncated the verdicts.
STATUS_CODE=255 expect 'slot 0 (10.0.0.1) is not responding*' -- health_problems
# An invalid config and an unknown flag have the same exit code.
STATUS_CODE=2 expect 'slot 0 (10.0.0.1) cannot be queried: no token*' -- health_problems
record_facts 1 <<< active=active
STATUS_CODE=2 expect 02 -- unavailable_slots
STATUS_CODE=2 HELP_CODE=2 expect 'refused: * has no status --verdicts; * (failed)' -- unavailable_slots
expect 'refused: slot 0 (10.0.0.1) runs the node of slot 2; * (failed)' 0=s/0/2/ -- health_problems

# restart_of_first VERDICT OPTIONS...: each OPTIONS is a gateway, which is down if it has user=down. RUNNING is the
# first one's address, if the inventory has changed it.
restart_of_first() {
	local options lines='' count=0 verdict=allowed
	for options in "${@:2}"; do lines+=$'\n'"gateway web-$((count += 1)) credential=shop $options"; done
	inventory "$THREE$lines" || fail "$(cat "$WORK/output")"
	(
		record_facts "$FIRST_GATEWAY" <<< "command_line=${RUNNING:+ticketing gateway --listen $RUNNING --log-format=json}"
		# shellcheck disable=SC2317 # Called by gateway_problem.
		as_root() { [[ ${SSH_USER[$1]} != down && $* == *"${RUNNING:+http://$RUNNING}/readyz" ]] && echo ' HTTP 200'; }
		require_spare_gateway "$FIRST_GATEWAY"
	) 2> "$WORK/output" || verdict=refused
	[[ $verdict == "$1" ]] || fail "the restart was $verdict: $lines $(cat "$WORK/output")"
}

PUBLIC=listen=0.0.0.0:8225
restart_of_first allowed "$PUBLIC" "$PUBLIC user=down" "$PUBLIC"
restart_of_first refused "$PUBLIC" "$PUBLIC user=down" ''
restart_of_first allowed "$PUBLIC" user=down
restart_of_first allowed 'listen=[::1]:8225' user=down "$PUBLIC user=down"
grep -q 'get 503' "$WORK/output" || fail 'no warning of rooms on loopback'
restart_of_first allowed rooms=0.0.0.0:8226 rooms=0.0.0.0:8226
[[ ! -s $WORK/output ]] || fail "$(cat "$WORK/output")"
restart_of_first refused rooms=0.0.0.0:8226 'rooms=0.0.0.0:8226 user=down' "$PUBLIC rooms=off"
RUNNING=10.0.0.5:9000 restart_of_first refused "$PUBLIC" "$PUBLIC user=down"
RUNNING=10.0.0.5:9000 restart_of_first refused '' "$PUBLIC user=down"

# refused_artifact FILE ERROR
refused_artifact() {
	CASE_COUNT=$((CASE_COUNT + 1))
	! unpack_binary "$1" > "$WORK/output" 2>&1 || fail "$1 was accepted"
	grep -qF -- "$2" "$WORK/output" || fail "expected the error \"$2\", got: $(cat "$WORK/output")"
}

# refused_variable NAME COMMAND...: make stops before it runs anything.
refused_variable() {
	CASE_COUNT=$((CASE_COUNT + 1))
	! MAKEFLAGS='' "${@:2}" --dry-run -C "$(dirname "$0")/../.." INVENTORY=hosts > "$WORK/output" 2>&1 || fail "accepted: ${*:2}"
	grep -qF "does not take $1," "$WORK/output" || fail "${*:2}: $(cat "$WORK/output")"
}

for goal in upgrade rollback rolling-restart replace-node; do
	refused_variable DRY_RUN make "$goal" DRY_RUN=1
	refused_variable DRY_RUN env DRY_RUN=1 make "$goal"
done
refused_variable DRYRUN make deploy DRYRUN=1
refused_variable SLOT make rolling-restart SLOT=1
refused_variable BINARY make rollback BINARY=old.deb
refused_variable INVENTORY make cluster-down

# ssh_fails ERROR REMEDY
ssh_fails() {
	CASE_COUNT=$((CASE_COUNT + 1))
	local error=$1 output
	read_inventory "$DEPLOY_DIR/example.inventory"
	# shellcheck disable=SC2317
	output=$(as_root() { printf '%s\r\n' "$error" >&2; false; }; ! probe 2 '')
	[[ $output == *"${1%.}; "*"$2 -p 2222 admin@node-2.example.com" ]] || fail "$output"
}

ssh_fails 'Host key verification failed.' ssh
ssh_fails 'Permission denied (publickey).' ssh-copy-id

cd "$WORK"
mkdir -p release/bin
printf '#!/bin/sh\necho ticketing 1.0.0\n' > release/bin/ticketing
tar -czf good.tar.gz release
cmp "$(unpack_binary good.tar.gz)" release/bin/ticketing
head -c -4 good.tar.gz | tee truncated.deb > truncated.tar.gz
tar -czf other.tar.gz good.tar.gz
echo 'echo ticketing 1.0.0' > notes
for file in truncated.tar.gz truncated.deb other.tar.gz notes; do refused_artifact "$file" 'it is damaged, or is not'; done
refused_artifact release 'is not a file'
# An ELF header with an unknown machine.
{ head -c 18 /bin/true; printf '\377\377'; tail -c +21 /bin/true; } > foreign
refused_artifact foreign 'Exec format error'
sha256sum good.tar.gz > SHA256SUMS
unpack_binary good.tar.gz > /dev/null
cp good.tar.gz renamed.tar.gz
unpack_binary renamed.tar.gz 2>&1 > /dev/null | grep -q 'was not checked' || fail 'an unlisted file got no warning'
gzip < /dev/null >> good.tar.gz
refused_artifact good.tar.gz 'does not match its checksum'

# The checks of make dist.
# shellcheck source=../../scripts/dist-checks.sh
source "$DEPLOY_DIR/../scripts/dist-checks.sh"
CASE_COUNT=$((CASE_COUNT + 2))
echo '[a](bin/ticketing#x) [b](https://example.com) [c](#top) [d](gone.md#x) [e](../notes)' > release/page.md
[[ $(dead_links release | sed 's/.* //' | LC_ALL=C sort | xargs) == '../notes gone.md' ]] || fail "dead links: $(dead_links release)"
for path in /src/src/node /src/tests/harness /out/release/build /home/a/.cargo/registry; do
	printf '\0text%s\0' "$path" > binary
	builder_paths binary /src /out > /dev/null || fail "$path was not found in a binary"
done
echo /cargo/registry/src/lib.rs > binary
! builder_paths binary /src /out || fail "a remapped path counts as the builder's"

echo "deploy-unit: $CASE_COUNT cases passed"
