# shellcheck shell=bash
# Cluster health. The checks use the statuses that `poll_cluster` last fetched.

# Each node's `status --json` output; empty if the node did not respond.
STATUS=()
# The slot of the ready leader; empty if there is none.
LEADER=''
# SKIPPED[SLOT] is set for lost or unreachable nodes, which are neither polled nor waited for.
SKIPPED=()

# A follower within this many entries of the leader counts as caught up; under load the lag is rarely zero.
LAG_MAX=20000
# How long a restarted node may take to catch up and become healthy.
HEALTHY_S=${HEALTHY_S:-120}
# Must exceed the 4 s after startup during which a follower cannot accept a leadership transfer.
TRANSFER_TIMEOUT_S=15
TRANSFER_ATTEMPTS=8
POLL_INTERVAL_S=1

poll_cluster() {
	local slot
	LEADER=''
	for ((slot = 0; slot < NODES; slot++)); do
		STATUS[slot]=''
		[[ -z ${SKIPPED[slot]-} ]] || continue
		# Without a leader, the command prints the status and then fails.
		STATUS[slot]=$(as_root "$slot" "$SSH_TIMEOUT_S" /opt/ticketing/current/ticketing status --json \
			--config /etc/ticketing/ticketing.toml 2> /dev/null) \
			|| [[ ${STATUS[slot]} == '{'*'}' ]] || STATUS[slot]=''
		[[ ${STATUS[slot]} != *'"is_ready": true'* ]] || LEADER=$slot
	done
}

# health_problems [EXCEPT]: prints one line per problem, ignoring the node in slot EXCEPT.
health_problems() {
	local slot except=${1-}
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "$except" && -z ${SKIPPED[slot]-} ]] || continue
		if [[ -z ${STATUS[slot]-} ]]; then
			echo "$(name_of "$slot") is not responding"
		elif [[ ! ${STATUS[slot]} =~ \"phase\":\ \"([^\"]*)\" || ${BASH_REMATCH[1]} != serving ]]; then
			echo "$(name_of "$slot") is ${BASH_REMATCH[1]-in an unknown state}"
		elif [[ -n $LEADER && $slot != "$LEADER" ]]; then
			replication_problem "$slot"
		fi
	done
	reported_problems "$except"
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot == "$except" ]] || sed -n "s|^ *\"blocked\": \"\(.*\)\",*$|$(name_of "$slot"): \1|p" <<< "${STATUS[slot]-}"
	done
	[[ -n $LEADER ]] || echo 'the cluster has no leader'
}

# reported_problems EXCEPT: prints the problems that the nodes report of each other, ignoring those of and by EXCEPT.
reported_problems() {
	local slot observer
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "$1" && -z ${SKIPPED[slot]-} ]] || continue
		for ((observer = 0; observer < NODES; observer++)); do
			[[ $observer == "$1" ]] || problems_of "$slot" "$observer"
		done | sort -u
	done
}

# problems_of SLOT OBSERVER: prints the problems of SLOT that are in the status of OBSERVER.
problems_of() {
	sed -n "s|^ *\"message\": \"slot $1 \(is unhealthy: .*\)\",*$|$(name_of "$1") \1|p" <<< "${STATUS[$2]-}"
}

# restart_blockers SLOT: prints the problems that would keep the running node from starting again.
restart_blockers() {
	problems_of "$1" "$1" | grep -E ': (storage_damaged|data_dir_moved|config_invalid): ' || true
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

# wait_healthy SECONDS [EXCEPT]: on timeout, prints the remaining problems and returns 1.
wait_healthy() {
	local deadline=$((SECONDS + $1)) problems
	while :; do
		poll_cluster
		problems=$(health_problems "${2-}")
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
