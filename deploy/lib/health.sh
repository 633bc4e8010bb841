# shellcheck shell=bash
# Cluster health. The checks use the statuses that `poll_cluster` last fetched.

# Each node's `status --json` output; empty if the node did not respond.
STATUS=()
# The slot of the ready leader; empty if there is none.
LEADER=''
# SKIPPED[SLOT] is `lost` or `unreachable` for a node that is neither changed nor waited for.
SKIPPED=()

# A follower within this many entries of the leader counts as caught up; under load the lag is rarely zero.
LAG_MAX=20000
# How long a restarted node may take to catch up and become healthy.
HEALTHY_S=${HEALTHY_S:-120}
# How long to wait for a working majority, which allows for an election and a reconnect.
MAJORITY_S=${MAJORITY_S:-30}
# Problems that affect only a node's next start.
START_PROBLEMS=': (storage_damaged|data_dir_moved|config_invalid): '
# Must exceed the 4 s after startup during which a follower cannot accept a leadership transfer.
TRANSFER_TIMEOUT_S=15
TRANSFER_ATTEMPTS=8
POLL_INTERVAL_S=1

poll_cluster() {
	local slot
	LEADER=''
	for ((slot = 0; slot < NODES; slot++)); do
		STATUS[slot]=''
		# A node can keep running, and even lead, after its data directory is lost.
		[[ ${SKIPPED[slot]-} != unreachable ]] || continue
		# Without a leader, the command prints the status and then fails.
		STATUS[slot]=$(as_root "$slot" "$SSH_TIMEOUT_S" /opt/ticketing/current/ticketing status --json \
			--config /etc/ticketing/ticketing.toml 2> /dev/null) \
			|| [[ ${STATUS[slot]} == '{'*'}' ]] || STATUS[slot]=''
		[[ ${STATUS[slot]} != *'"is_ready": true'* ]] || LEADER=$slot
	done
}

# Polls the cluster. If the leader's host is unreachable over ssh, moves leadership to a node that can be monitored.
reach_leader() {
	local slot
	poll_cluster
	[[ -z $LEADER && -z ${DRY_RUN-} ]] && ! is_leaderless || return 0
	for ((slot = 0; slot < NODES; slot++)); do
		[[ -n ${STATUS[slot]} && -z ${SKIPPED[slot]-} ]] || continue
		! as_root "$slot" "$SSH_TIMEOUT_S" /opt/ticketing/current/ticketing transfer-leader --to "$slot" \
			--config /etc/ticketing/ticketing.toml || return 0
	done
}

# health_problems [EXCEPT]: prints one line per problem, ignoring the node in slot EXCEPT.
health_problems() {
	local slot except=${1-}
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot == "$except" || -n ${SKIPPED[slot]-} ]] || serving_problems "$slot"
	done
	reported_problems "$except"
	[[ -n $LEADER ]] || echo 'the cluster has no leader'
}

# node_problems SLOT: prints the problems of one node. Only the node and the leader count as observers, because a
# partitioned node reports all others as unreachable.
node_problems() {
	serving_problems "$1"
	{ problems_of "$1" "$1"; problems_of "$1" "${LEADER:-$1}"; } | sort -u
	[[ -n $LEADER ]] || echo 'the cluster has no leader'
}

# majority_problems SLOT: prints nothing if the leader can commit without the node in SLOT.
majority_problems() {
	local slot working=0 problems all=''
	[[ -n $LEADER ]] || { health_problems "$1"; return; }
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "$1" ]] || continue
		problems=$([[ $slot == "$LEADER" ]] || replication_problem "$slot"
			# A node whose client certificate has expired still replicates.
			problems_of "$slot" "$LEADER" | grep -vE "$START_PROBLEMS|: certificate_expired: " || true)
		if [[ -z $problems ]]; then working=$((working + 1)); else all+=$problems$'\n'; fi
	done
	((2 * working > NODES)) || printf %s "$all"
}

# serving_problems SLOT: prints why the node does not serve or replicate.
serving_problems() {
	if [[ -z ${STATUS[$1]-} ]]; then
		echo "$(name_of "$1") is not responding"
	elif [[ ! ${STATUS[$1]} =~ \"phase\":\ \"([^\"]*)\" || ${BASH_REMATCH[1]} != serving ]]; then
		echo "$(name_of "$1") is ${BASH_REMATCH[1]-in an unknown state}"
	elif [[ -n $LEADER && $1 != "$LEADER" ]]; then
		replication_problem "$1"
	fi
	sed -n "s|^ *\"blocked\": \"\(.*\)\",*$|$(name_of "$1"): \1|p" <<< "${STATUS[$1]-}"
}

# reported_problems EXCEPT: prints the problems that the nodes report of each other, ignoring those of and by EXCEPT.
reported_problems() {
	local slot observer
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "$1" && -z ${SKIPPED[slot]-} ]] || continue
		for ((observer = 0; observer < NODES; observer++)); do
			[[ $observer == "$1" || -n ${SKIPPED[observer]-} ]] || problems_of "$slot" "$observer"
		done | sort -u
	done
}

# problems_of SLOT OBSERVER: prints the problems of SLOT that are in the status of OBSERVER.
# It omits tokens_ahead, which every leader would have, and which no restart makes worse.
problems_of() {
	sed -n "/: tokens_ahead: /d; s|^ *\"message\": \"slot $1 \(is unhealthy: .*\)\",*$|$(name_of "$1") \1|p" <<< "${STATUS[$2]-}"
}

# restart_blockers SLOT: prints the problems that would keep the running node from starting again.
restart_blockers() {
	problems_of "$1" "$1" | grep -E "$START_PROBLEMS" || true
}

# Prints why each node cannot reach its disconnected peers.
dial_errors() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		sed -n "s|^ *\"last_error\": \"\(.*\)\",*$|$(name_of "$slot") cannot reach \1|p" <<< "${STATUS[slot]-}"
	done
}

# replication_problem SLOT: prints the follower's problem, if any, according to the leader's status.
replication_problem() {
	local member=${STATUS[LEADER]#*\"members\":} lag
	[[ $member == *"\"slot\": $1,"* ]] || { echo "$(name_of "$1") is not a member"; return; }
	member=${member#*"\"slot\": $1,"}
	member=${member%%\}*}
	if [[ $member != *'"is_connected": true'* ]]; then
		echo "$(name_of "$1") is not connected to the leader"
	elif [[ ! $member =~ \"lag\":\ ([0-9]+) ]]; then
		echo "$(name_of "$1") has not reported its progress to the leader yet"
	else
		lag=${BASH_REMATCH[1]}
		((lag <= LAG_MAX)) || echo "$(name_of "$1") is $lag entries behind"
	fi
}

# True if no node knows of a leader. An empty LEADER may only mean that this machine cannot reach the leader.
is_leaderless() { [[ -z $LEADER && ${STATUS[*]} != *'"leader_slot": '[0-9]* ]]; }

# True if the node cannot be serving: there is no leader, or neither this machine nor the leader can reach it.
is_unavailable() {
	is_leaderless || [[ -z ${STATUS[$1]-} && -n $LEADER && $(replication_problem "$1") == *'is not connected'* ]]
}

# is_member NODE_ID: true if the leader lists the node as a voter or learner.
is_member() { [[ -n $LEADER && ${STATUS[LEADER]#*\"members\":} == *"\"node_id\": \"$1\""* ]]; }

# is_learner NODE_ID
is_learner() {
	[[ -n $LEADER && ${STATUS[LEADER]//[[:space:]]/} == *"\"node_id\":\"$1\",\"role\":\"learner\""* ]]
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

# Exits with code 1 if a node was skipped, because the command has not reached it.
require_complete() {
	[[ ${#SKIPPED[@]} -gt 0 ]] || return 0
	echo "incomplete: skipped slot ${!SKIPPED[*]}; the other nodes are done. Rerun the command once a skipped host" \
		'is back, or run make replace-node' >&2
	exit 1
}

# Prints each node's role and binary version.
show_cluster() {
	local slot role version
	for ((slot = 0; slot < NODES; slot++)); do
		role='not responding'
		if [[ -n ${STATUS[slot]-} ]]; then
			role='follower'
			[[ $slot != "$LEADER" ]] || role='leader'
		fi
		[[ -z ${SKIPPED[slot]-} ]] || { echo "$(name_of "$slot"): skipped"; continue; }
		version=$(as_root "$slot" "$SSH_TIMEOUT_S" readlink /opt/ticketing/current 2> /dev/null) || version='unknown'
		echo "$(name_of "$slot"): $role, binary ${version##*/}"
	done
}
