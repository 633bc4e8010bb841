# shellcheck shell=bash
# Cluster health. The binary on each host decides it (`status --verdicts` in docs/reference/cli.md). The checks here
# select among the verdicts that `poll_cluster` last fetched.

# Each node's verdicts; empty if the node did not respond.
VERDICTS=()
# The error of each `status` that could not even query its node, as with an unreadable config or token.
USAGE_ERRORS=()
# The slot of the ready leader; empty if there is none.
LEADER=''
# SKIPPED[SLOT] is `lost` or `unreachable` for a node that is neither changed nor waited for.
SKIPPED=()

# How long a restarted node may take to catch up and become healthy.
HEALTHY_S=${HEALTHY_S:-120}
# How long to wait for a working majority, which allows for an election and a reconnect.
MAJORITY_S=${MAJORITY_S:-30}
# Must exceed the 4 s after startup during which a follower cannot accept a leadership transfer.
TRANSFER_TIMEOUT_S=15
TRANSFER_ATTEMPTS=8
POLL_INTERVAL_S=1
EXIT_USAGE=2

poll_cluster() {
	local slot own role
	LEADER=''
	for ((slot = 0; slot < NODES; slot++)); do
		VERDICTS[slot]='' USAGE_ERRORS[slot]=''
		# A node can keep running, and even lead, after its data directory is lost.
		[[ ${SKIPPED[slot]-} != unreachable ]] || continue
		VERDICTS[slot]=$(admin_command "$slot" "$SSH_TIMEOUT_S" status --verdicts 2> "$WORK/status-error") || {
			if [[ $? -eq $EXIT_USAGE ]]; then
				require_verdicts "$slot" /opt/ticketing/current/ticketing
				USAGE_ERRORS[slot]="cannot be queried: $(paste -sd ' ' "$WORK/status-error")"
			fi
			VERDICTS[slot]=''
		}
		read -r _ own role <<< "${VERDICTS[slot]}"
		[[ $own != [0-9] || $own == "$slot" ]] || {
			echo "refused: $(name_of "$slot") runs the node of slot $own; list the hosts in slot order" >&2; exit 1; }
		[[ $role != leader ]] || LEADER=$slot
	done
}

# require_verdicts SLOT BINARY: exits if the binary lacks the flag. Its nodes would seem down, and be restarted together.
require_verdicts() {
	as_root "$1" "$SSH_TIMEOUT_S" "$2" status --verdicts --help &> /dev/null || [[ $? -ne $EXIT_USAGE ]] || {
		echo "refused: $2 on $(name_of "$1") has no status --verdicts; run this command from that build's release" >&2; exit 1; }
}

# has_verdict OBSERVER PATTERN: OBSERVER is a slot, or an empty LEADER.
has_verdict() { [[ -n $1 ]] && grep -qE "^$2( |$)" <<< "${VERDICTS[$1]-}"; }

# details VERDICT SLOT OBSERVER...: prints the messages of the observers' verdicts on SLOT.
details() {
	local observer
	for observer in "${@:3}"; do echo "${VERDICTS[observer]-}"; done \
		| sed -n "/^$1 $2 / { s///; s|^slot $2|$(name_of "$2")|; p; }" | sort -u
}

# Polls the cluster. If the leader's host is unreachable over ssh, moves leadership to a node that can be monitored.
reach_leader() {
	local slot
	poll_cluster
	[[ -z $LEADER && -z ${DRY_RUN-} ]] && ! is_leaderless || return 0
	for ((slot = 0; slot < NODES; slot++)); do
		[[ -n ${VERDICTS[slot]} && -z ${SKIPPED[slot]-} ]] || continue
		! admin_command "$slot" "$SSH_TIMEOUT_S" transfer-leader --to "$slot" || return 0
	done
}

# health_problems [EXCEPT]: prints one line per problem, ignoring the node in slot EXCEPT.
health_problems() {
	local slots
	mapfile -t slots < <(active_slots | grep -vxF "${1-}")
	node_problems "${slots[@]}"
}

# node_problems SLOT...: prints the problems of these nodes. Only they and the leader count as observers, because a
# partitioned node reports all others as unreachable.
node_problems() {
	local slot
	for slot in "$@"; do
		has_verdict "$slot" self || echo "$(name_of "$slot") ${USAGE_ERRORS[slot]:-is not responding}"
		details unhealthy "$slot" "$@" ${LEADER:+"$LEADER"}
	done
	[[ -n $LEADER ]] || echo 'the cluster has no leader'
}

# majority_problems SLOT: prints nothing if the leader can commit without the node in SLOT.
majority_problems() {
	local slot
	[[ -n $LEADER ]] || { health_problems "$1"; return; }
	! has_verdict "$LEADER" "spare $1" || return 0
	echo "the leader cannot commit without slot $1:"
	for ((slot = 0; slot < NODES; slot++)); do [[ $slot == "$1" ]] || details unhealthy "$slot" "$LEADER"; done
}

# Prints why each node cannot reach its disconnected peers.
dial_errors() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		sed -n "s|^disconnected . |$(name_of "$slot") cannot reach |p" <<< "${VERDICTS[slot]-}"
	done
}

# True if no node knows of a leader. An empty LEADER may only mean that this machine cannot reach the leader.
is_leaderless() { [[ -z $LEADER && ${VERDICTS[*]} != *'self '?' follower'* ]]; }

# True if the node cannot be serving: there is no leader, or neither this machine nor the leader can reach it.
is_unavailable() {
	# A running node that cannot be queried may be serving.
	[[ -z ${USAGE_ERRORS[$1]-} || $(fact "$1" active) != active ]] && is_leaderless && return 0
	! has_verdict "$1" self && has_verdict "$LEADER" "disconnected $1"
}

# wait_for_no SECONDS CHECK [SLOT]: polls until the function CHECK prints no problem. On timeout, prints the
# remaining ones and returns 1.
wait_for_no() {
	local deadline=$((SECONDS + $1)) problems
	while :; do
		# Any election may make a skipped node the leader.
		if [[ ${SKIPPED[*]} == *unreachable* ]]; then reach_leader; else poll_cluster; fi
		problems=$("${@:2}")
		[[ -n $problems ]] || return 0
		((SECONDS < deadline)) || { echo "$problems" >&2; dial_errors >&2; return 1; }
		sleep "$POLL_INTERVAL_S"
	done
}

# transfer_leadership SLOT: moves leadership off SLOT. Retries, because the old leader can win the election
# that follows a transfer.
transfer_leadership() {
	local tries
	for ((tries = 0; tries < TRANSFER_ATTEMPTS; tries++)); do
		if as_root "$1" "$SSH_TIMEOUT_S" timeout "$TRANSFER_TIMEOUT_S" /opt/ticketing/current/ticketing drain \
			--config /etc/ticketing/ticketing.toml > /dev/null; then
			echo "$(name_of "$1"): transferred leadership"
			return 0
		fi
	done
	return 1
}

# Exits with code 1 if a node or a gateway was skipped, because the command has not reached it.
require_complete() {
	[[ ${#SKIPPED_GATEWAYS[@]} -eq 0 ]] || echo "incomplete: skipped gateway ${SKIPPED_GATEWAYS[*]}; rerun the command once" \
		'it is back, or remove it from the inventory' >&2
	[[ ${#SKIPPED[@]} -eq 0 ]] || echo "incomplete: skipped slot ${!SKIPPED[*]}; the other nodes are done. Rerun the command once a skipped host" \
		'is back, or run make replace-node' >&2
	((${#SKIPPED[@]} + ${#SKIPPED_GATEWAYS[@]} == 0)) || exit 1
}

# Prints each node's role and binary version.
show_cluster() {
	local slot role version
	for ((slot = 0; slot < NODES; slot++)); do
		role='not responding'
		[[ -z ${USAGE_ERRORS[slot]-} ]] || role='cannot be queried'
		if [[ -n ${VERDICTS[slot]-} ]]; then
			role='follower'
			[[ $slot != "$LEADER" ]] || role='leader'
		fi
		[[ -z ${SKIPPED[slot]-} ]] || { echo "$(name_of "$slot"): skipped"; continue; }
		version=$(as_root "$slot" "$SSH_TIMEOUT_S" readlink /opt/ticketing/current 2> /dev/null) || version='unknown'
		echo "$(name_of "$slot"): $role, binary ${version##*/}"
	done
	show_gateways
}
