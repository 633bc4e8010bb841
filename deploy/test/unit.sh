#!/usr/bin/env bash
# The parts that decide, tried by themselves: inventories, verdicts on hosts, the cluster's health.
set -euo pipefail
# shellcheck source=../lib/all.sh
source "$(dirname "$0")/../lib/all.sh"
CASE_COUNT=0

fail() { echo "decisions: FAILED: $1" >&2; exit 1; }

# inventory TEXT: reads it from a file; what it says goes to $WORK/output.
inventory() {
	CASE_COUNT=$((CASE_COUNT + 1))
	echo "$1" > "$WORK/inventory"
	read_inventory "$WORK/inventory" 2> "$WORK/output"
}

# refused_inventory TEXT WHY
refused_inventory() {
	! inventory "$1" || fail "taken: $1"
	grep -qF -- "$2" "$WORK/output" || fail "\"$2\" is not why it was refused: $(cat "$WORK/output")"
}

THREE=$'node 10.0.0.1\nnode 10.0.0.2\nnode 10.0.0.3'
inventory "$THREE" || fail "$(cat "$WORK/output")"
[[ "${CLIENT[*]}" == '10.0.0.1:5225 10.0.0.2:5225 10.0.0.3:5225' && ${DATA[2]} == /var/lib/ticketing ]] || fail 'defaults'
inventory $'# a comment\nnode a user=admin port=2222 client=[fd00::1]:5225 peer=[fd00::1]:6225 # another\nnode 10.0.0.2\nnode 10.0.0.3' \
	|| fail "$(cat "$WORK/output")"
[[ ${SSH_USER[0]} == admin && ${SSH_PORT[0]} == 2222 && ${LINE[0]} -eq 2 && $(ip_of "${PEER[0]}") == fd00::1 ]] || fail 'words'
read_inventory "$(dirname "$0")/../example.inventory" || fail 'the example'
refused_inventory $'node 10.0.0.1\nnode 10.0.0.2' '3 or 5'
refused_inventory "$THREE"$'\nnode 10.0.0.4' '3 or 5'
refused_inventory $'node 10.0.0.1\nnode 10.0.0.1\nnode 10.0.0.3' 'given twice'
refused_inventory $'node 10.0.0.1\nnode 10.0.0.1 client=10.0.0.1:5226 peer=10.0.0.1:6226\nnode 10.0.0.3' 'a host has one node'
refused_inventory $'node db-1\nnode 10.0.0.2\nnode 10.0.0.3' 'line 1'
refused_inventory "$THREE"$'\nnodes 4' 'line 4'
refused_inventory $'node 10.0.0.1 dta=/srv\nnode 10.0.0.2\nnode 10.0.0.3' 'no such setting: dta=/srv'
refused_inventory $'node 10.0.0.1 data=/home/t\nnode 10.0.0.2\nnode 10.0.0.3' 'kept out of there'
refused_inventory $'node 10.0.0.1 data=/srv/../etc\nnode 10.0.0.2\nnode 10.0.0.3' 'a full path'
refused_inventory $'node 10.0.0.1 data=/srv/$(reboot)\nnode 10.0.0.2\nnode 10.0.0.3' 'a full path'
refused_inventory $'node -oProxyCommand=reboot\nnode 10.0.0.2\nnode 10.0.0.3' 'a host is missing'

inventory "$THREE"
GOOD='clock_ms=1000000
kernel=6.1.0-9-amd64
io_uring_disabled=0
cores=8
systemd=yes
memlock_kib=131072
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
cluster=
data=none'

# preflight_with FACTS [PLACED]: what is output of slot 0's host when it is as GOOD, apart from FACTS.
preflight_with() {
	FACT=()
	record_facts 0 <<< "$GOOD"$'\n'"$1"
	record_clock_skew 0 999900 1000100
	preflight 0 1234567890abcdef1234567890abcdef "${2-0}"
}

# refused FACTS WHY [PLACED]: that, and nothing else, is output.
refused() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(preflight_with "$1" "${3-0}")
	[[ $output == *"$2"* && $output != *$'\n'* ]] || fail "$1: output \"$output\" instead of \"$2\""
}

# accepted FACTS [PLACED]: nothing is output.
accepted() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(preflight_with "$1" "${2-0}") || fail "$1: no preflight_with"
	[[ -z $output ]] || fail "$1: output \"$output\""
}

accepted ''
accepted $'data=present\ncluster=1234567890abcdef1234567890abcdef' 1
refused kernel=6.0.19 'too old'
refused kernel=5.15.0-91-generic 'too old'
accepted kernel=7.0.1
accepted kernel=6.12+deb13-amd64
refused io_uring_disabled=2 'io_uring is switched off'
refused io_uring_disabled=1 'io_uring is switched off'
refused systemd=no 'systemd does not run'
refused memlock_kib=64 'KiB of memory can be locked'
refused open_files=1024 '1024 files can be open'
refused cores=1 '1 core'
refused file_system=btrfs 'is on btrfs'
refused file_system=tmpfs 'is on tmpfs'
refused free_mib=2047 'has room for 2047 MiB'
refused binary_free_mib=10 '/opt has room for 10 MiB'
refused clock_ms=1001200 'its clock is 1100 ms from'
refused clock_ms=998000 'its clock is -1900 ms from'
accepted clock_ms=1001100
refused port_client=taken 'listens on 10.0.0.1:5225, wanted for client'
refused port_admin=taken 'listens on 127.0.0.1:7225, wanted for admin'
refused address_peer=no '10.0.0.1:6225 is not an address of this host'
refused cluster=ffffffffffffffffffffffffffffffff 'a node of another cluster'
refused data=none 'its data dir is gone' 1
refused data=retired 'has expect_data_state for good' 1
refused data=no_identity 'without an identity'
refused data=damaged 'its data is damaged' 1
refused data=memory_lost 'its log was in memory only' 1

# A replacement that was cut short is gone on with, unless its node can never run again.
lost() { CASE_COUNT=$((CASE_COUNT + 1)); record_facts 0 <<< "data=$1"; is_lost 0 "$2"; }
for output in retired damaged memory_lost no_identity none; do lost "$output" 1 || fail "a node whose data is $output is gone on with"; done
! lost present 1 || fail 'a node that can run is lost'
! lost none 0 || fail 'a node that was not brought yet is lost'

# expect_data_state DATA UNIT JOURNAL: what probe.sh says of a dir whose last process was 77, when systemd says UNIT, as NAME=VALUE
# words, and the journal JOURNAL.
expect_data_state() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(PATH=$WORK/host:$PATH UNIT=$2 JOURNAL=${3-} bash "$DEPLOY_DIR/remote/probe.sh" "$WORK/data" node-1 127.0.0.1:1 127.0.0.1:2 127.0.0.1:3)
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
# By a signal, SIGPIPE; by the node that the host had before; and started again since.
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=2 ExecMainStatus=13'
expect_data_state present 'MainPID=0 ExecMainPID=76 ExecMainCode=1 ExecMainStatus=13'
expect_data_state present 'MainPID=78 ExecMainPID=78 ExecMainCode=0 ExecMainStatus=0'
# The server's own words are what tells this reason from the others of its code.
MEMORY_LOST_MESSAGE=$(grep -F 'the machine went down while this node' "$DEPLOY_DIR/../raftlog/src/error.rs")
expect_data_state memory_lost 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12 InvocationID=ab' "$MEMORY_LOST_MESSAGE"
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12 InvocationID=ab' 'the configuration file says slot 2'
expect_data_state present 'MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12 InvocationID=cd' "$MEMORY_LOST_MESSAGE"

# expect_plan FACTS STEPS < wanted files: the steps, each without its files, for a host with a node that runs, and FACTS.
expect_plan() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	FACT=()
	record_facts 0 <<< "$GOOD"$'\nuser=yes\nenabled=enabled\nactive=active\ncurrent=versions/1\ndata=present\n'"$1"
	output=$(plan 0 1 1 "$0" | sed "s|^file [^ ]* \([^ ]*\) .*|file \1|")
	[[ ${output//$'\n'/, } == "$2" ]] || fail "$1: expect_plan \"$output\" instead of \"$2\""
}

# Where this node has never run, the binary that the host has is another one's, and may be old.
expect_plan $'data=none\nactive=inactive\ncurrent=versions/0' 'binary 1, use 1, data, start' < /dev/null
expect_plan 'current=versions/0' '' < /dev/null

# A token that is no longer wanted is taken from the host, and nothing else that is there.
expect_plan $'file /etc/ticketing/client-previous.token=1 600 ticketing\nfile /etc/ticketing/mine.pem=1 600 ticketing' \
	'remove /etc/ticketing/client-previous.token, reread' < /dev/null
# Who runs reads new tokens and certificates at once, also when a run was cut short before that; who restarts, anyway.
for name in admin.token node.pem node.key; do
	expect_plan '' "file /etc/ticketing/$name, reread" <<< "$0 /etc/ticketing/$name 600 ticketing"
done
expect_plan '' 'file /etc/ticketing/ticketing.toml' <<< "$0 /etc/ticketing/ticketing.toml 644 root"
expect_plan "file $RELOAD_MARKER=1 644 root" reread < /dev/null
expect_plan $'active=inactive\nfile '"$RELOAD_MARKER=1 644 root" start < /dev/null

# versions CURRENT/PREVIOUS...: of each slot; nothing for what it does not have.
versions() {
	local slot=0 word
	FACT=()
	for word in "$@"; do
		record_facts "$slot" <<< "current=versions/${word%/*}"$'\n'"previous=${word#*/}"
		slot=$((slot + 1))
	done
}

# expect_rollback_target VERSION FOR CURRENT/PREVIOUS...: what is noted before an upgrade to the version FOR.
expect_rollback_target() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	versions "${@:3}"
	output=$(rollback_target "$2")
	[[ $output == "$1" ]] || fail "upgrade from ${*:3} to $2: back to \"$output\" instead of \"$1\""
}

expect_rollback_target v1 v2 v1/ v1/ v1/
expect_rollback_target v2 v3 v2/v1 v2/v1 v2/v1
# An upgrade to v2 that broke the first node, and a fixed one: v2 is nothing to go back to.
expect_rollback_target v1 v3 v2/v1 v1/v1 v1/v1
# The same again changes nothing.
expect_rollback_target v1 v2 v2/v1 v2/v1 v2/v1
expect_rollback_target v1 v2 v2/v1 v1/v1 v1/v1
expect_rollback_target '' v1 v1/ v1/ v1/
# A replaced node's host has had no other binary, or one of a time before.
CASE_COUNT=$((CASE_COUNT + 1))
versions v2/v1 v2/ v2/v1
[[ $(cluster_previous_version) == v1 ]] || fail 'a replaced node keeps the others from going back'
versions v2/v0 v2/v1 v2/v1
[[ $(cluster_previous_version) == v1 ]] || fail 'a used host decides what to go back to'

# Executors are pinned unless the settings begin_case otherwise.
cores_with() (
	# shellcheck disable=SC2317 # node_config calls them
	{ node_id() { :; }; cluster_id() { :; }; }
	inventory "$THREE"
	SETTINGS=$1 node_config 0 slot-0 | grep '^cores'
)
echo 'cores = [3, 2]' > "$WORK/settings.toml"
[[ $(cores_with '') == 'cores = "pinned"' ]] || fail 'not pinned by default'
[[ $(cores_with "$WORK/settings.toml") == 'cores = [3, 2]' ]] || fail 'the cores setting is ignored'

# Only what a node does not read again needs a start.
TOML=$WORK/ticketing.toml
restarts() { CASE_COUNT=$((CASE_COUNT + 1)); needs_restart 0 file "$TOML" "/etc/ticketing/$1" 644 root; }
printf 'slot = 0\ncores = "any"\n' > "$TOML"
record_facts 0 <<< "active=active"$'\n'"settings=$(settings_sum < "$TOML")"
printf 'slot = 0\nprevious_client_token_file = "client-previous.token"\ncores = "any"\n' > "$TOML"
! restarts ticketing.toml || fail 'a start for a token that is being changed'
! restarts client.token || fail 'a start for a token'
restarts ticketing.service || fail 'no start for a unit'
echo 'shards = 2' >> "$TOML"
restarts ticketing.toml || fail 'no start for a setting'
record_facts 0 <<< active=inactive
! restarts ticketing.toml || fail 'a start for a node that does not run'

# What a configuration names is on the host before it, and what it no longer names goes after it.
STATE=$WORK/cluster
mkdir -p "$STATE/slot-0"
ID=00000000000000000000000000000001
echo "{ \"cluster_id\": \"$ID\", \"node_ids\": [\"$ID\", \"$ID\", \"$ID\"] }" > "$STATE/cluster.json"
touch "$STATE/slot-0/"{client,client-previous,peer,admin}.token "$STATE/slot-0/node.pem"
CASE_COUNT=$((CASE_COUNT + 1))
output=$(wanted_files 0 slot-0 "$WORK/0" | sed 's|.*/ticketing/\([^ ]*\) .*|\1|; s|.*/||' | tr '\n' ' ')
[[ $output == 'admin.token client-previous.token client.token peer.token node.pem ticketing.toml ticketing.service '* ]] \
	|| fail "in this order: $output"

# Tokens that were changed in the dir that a replaced slot once had are found.
same() { CASE_COUNT=$((CASE_COUNT + 1)); same_tokens > "$WORK/output"; }
mkdir -p "$STATE/slot-1" "$STATE/slot-1-12345678" "$STATE/slot-2"
for dir in slot-0 slot-1 slot-1-12345678 slot-2; do
	rm -f "$STATE/$dir/"*.token
	for kind in client peer admin; do echo "$kind" > "$STATE/$dir/$kind.token"; done
done
echo slot-1-12345678 > "$STATE/slot-1.now"
same || fail "the same tokens: $(cat "$WORK/output")"
for dir in slot-0 slot-1 slot-2; do echo new > "$STATE/$dir/peer.token"; done
! same || fail 'one node with another token'
[[ $(cat "$WORK/output") == "peer.token is not the same in $STATE/slot-0 and $STATE/slot-1-12345678" ]] || fail "$(cat "$WORK/output")"
echo new > "$STATE/slot-1-12345678/peer.token"
echo client > "$STATE/slot-2/client-previous.token"
! same || fail 'one node lock_cluster lets in with an old token'

# What clients are told besides is the operator's.
CASE_COUNT=$((CASE_COUNT + 1))
printf 'connect = ["10.0.0.9:5225"]\ntls_ca = "ca.pem"\n' > "$STATE/client.toml"
SETTINGS=$WORK/settings
echo '[tls]' > "$SETTINGS"
write_client_config
grep -qx 'tls_ca = "ca.pem"' "$STATE/client.toml" || fail 'tls_ca is gone from client.toml'
[[ $(grep -c '^connect' "$STATE/client.toml") -eq 1 && $(client_config) == "$(cat "$STATE/client.toml")" ]] \
	|| fail "client.toml: $(cat "$STATE/client.toml")"
! lacks_tls_ca || fail 'client.toml has tls_ca'
sed -i 's/^tls_ca/# tls_ca/' "$STATE/client.toml"
lacks_tls_ca || fail 'clients would not speak TLS'
SETTINGS=''

# problems_with CHANGE...: the health_problems of three nodes of which slot 1 leads, after changes to what each says: SLOT=SED.
problems_with() {
	local slot change
	for slot in 0 1 2; do
		STATUS[slot]='{ "phase": "serving", "cluster": { "is_ready": false } }'
	done
	STATUS[1]='{ "phase": "serving", "cluster": { "is_ready": true }, "members": [
		{ "slot": 0, "is_connected": true, "lag": 0 }, { "slot": 1, "is_connected": true, "lag": null },
		{ "slot": 2, "is_connected": true, "lag": 3 } ] }'
	LEADER=1
	for change in "$@"; do STATUS[${change%%=*}]=$(sed "${change#*=}" <<< "${STATUS[${change%%=*}]}"); done
	health_problems "${EXCEPT-}"
}

# expect_problem TEXT CHANGE...
expect_problem() {
	local output
	CASE_COUNT=$((CASE_COUNT + 1))
	output=$(problems_with "${@:2}")
	[[ $output == *"$1"* && -n $output ]] || fail "${*:2}: output \"$output\" instead of \"$1\""
}

output=$(problems_with)
[[ -z $output ]] || fail "a cluster that is well: $output"
expect_problem 'slot 2 (10.0.0.3) does not answer' '2=s/.*//'
expect_problem 'slot 0 (10.0.0.1) is starting' '0=s/serving/starting/'
expect_problem 'slot 2 (10.0.0.3) is 30000 entries behind' '1=s/"lag": 3/"lag": 30000/'
expect_problem 'slot 0 (10.0.0.1) is not connected' '1=s/"slot": 0, "is_connected": true/"slot": 0, "is_connected": false/'
expect_problem 'slot 2 (10.0.0.3) has not told' '1=s/"lag": 3/"lag": null/'
expect_problem 'slot 2 (10.0.0.3) is no member' '1=s/"slot": 2,/"slot": null,/'
output=$(EXCEPT=2 problems_with "2=s/.*//")
[[ -z $output ]] || fail 'the one that is to be restarted does not count'

# expect_unavailable SLOTS CHANGE...: who serves nobody, after changes as above; LEADER_IS names another leader than slot 1.
expect_unavailable() {
	local slot output=''
	CASE_COUNT=$((CASE_COUNT + 1))
	problems_with "${@:2}" > /dev/null
	LEADER=${LEADER_IS-1}
	for slot in 0 1 2; do ! is_unavailable "$slot" || output+=$slot; done
	[[ $output == "$1" ]] || fail "${*:2}: slots \"$output\" serve nobody, instead of \"$1\""
}

expect_unavailable ''
expect_unavailable 2 '2=s/.*//' '1=s/"slot": 2, "is_connected": true/"slot": 2, "is_connected": false/'
# Its leader hears from it: it is only not reached from here.
expect_unavailable '' '2=s/.*//'
LEADER_IS='' expect_unavailable 012 '1=s/.*//' '2=s/.*//'
# One that is not reached from here leads.
LEADER_IS='' expect_unavailable '' '1=s/.*//' '0=s/}/"leader_slot": 1 }/'
# A member without a vote is told from one that has the slot.
CASE_COUNT=$((CASE_COUNT + 1))
problems_with '1=s/"slot": 2,/"slot": null, "node_id": "abc",\n "role": "learner",/' > /dev/null
is_learner abc || fail 'a learner is none'
problems_with '1=s/"slot": 2,/"slot": 2, "node_id": "abc", "role": "follower",/' > /dev/null
! is_learner abc || fail 'a follower is a learner'
# A host that is left out is not waited for.
SKIPPED[2]=1
output=$(problems_with '2=s/.*//')
[[ -z $output ]] || fail "one that was left out: $output"
SKIPPED=()

echo "decisions: $CASE_COUNT cases, all as they should be"
