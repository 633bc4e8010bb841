# shellcheck shell=bash
# How the cluster is. `poll_cluster` asks, the rest decides from the answers.

# What each node output: JSON, or nothing.
STATUS=()
# The slot of the node that leads and serves; nothing if none does.
LEADER=''
# SKIPPED[SLOT] is set for nodes that are left out, lost or out of reach: nobody asks them, or waits for them.
SKIPPED=()

# A follower that is behind by no more than what comes in within a moment is caught up.
LAG_MAX=20000
# How long nodes may take to be well after a start: longer than a follower that was away needs to catch up.
HEALTHY_S=${HEALTHY_S:-120}
# A follower can lead 4 s after its start; then it is a matter of moments.
TRANSFER_TIMEOUT_S=15
TRANSFER_ATTEMPTS=8
POLL_INTERVAL_S=1

poll_cluster() {
	local slot
	LEADER=''
	for ((slot = 0; slot < NODES; slot++)); do
		STATUS[slot]=''
		[[ -z ${SKIPPED[slot]-} ]] || continue
		STATUS[slot]=$(as_root "$slot" "$SSH_TIMEOUT_S" /opt/ticketing/current/ticketing status --json \
			--config /etc/ticketing/ticketing.toml 2> /dev/null) || STATUS[slot]=''
		[[ ${STATUS[slot]} != *'"is_ready": true'* ]] || LEADER=$slot
	done
}

# What is problems with the cluster, apart from the node of slot EXCEPT if that is given: a line each.
health_problems() {
	local slot except=${1-}
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "$except" && -z ${SKIPPED[slot]-} ]] || continue
		if [[ -z ${STATUS[slot]-} ]]; then
			echo "$(name_of "$slot") does not answer"
		elif [[ ! ${STATUS[slot]} =~ \"phase\":\ \"([^\"]*)\" || ${BASH_REMATCH[1]} != serving ]]; then
			echo "$(name_of "$slot") is ${BASH_REMATCH[1]-not to be understood}"
		elif [[ -n $LEADER && $slot != "$LEADER" ]]; then
			replication_problem "$slot"
		fi
	done
	[[ -n $LEADER ]] || echo 'no node leads'
}

# What is problems with a follower as the leader sees it.
replication_problem() {
	local member=${STATUS[LEADER]#*\"members\":} lag
	[[ $member == *"\"slot\": $1,"* ]] || { echo "$(name_of "$1") is no member"; return; }
	member=${member#*"\"slot\": $1,"}
	member=${member%%\}*}
	if [[ $member != *'"is_connected": true'* ]]; then
		echo "$(name_of "$1") is not connected with the leader"
	elif [[ ! $member =~ \"lag\":\ ([0-9]+) ]]; then
		echo "$(name_of "$1") has not told the leader yet how far it is"
	else
		lag=${BASH_REMATCH[1]}
		((lag <= LAG_MAX)) || echo "$(name_of "$1") is $lag entries behind"
	fi
}

# Whether no node leads, nor knows of one that does: the leader may be out of our reach lock_cluster.
is_leaderless() { [[ -z $LEADER && ${STATUS[*]} != *'"leader_slot": '[0-9]* ]]; }

# Whether a node serves nobody: no node leads, or it does not answer and the leader has no connection with it.
is_unavailable() {
	is_leaderless || [[ -z ${STATUS[$1]-} && -n $LEADER && $(replication_problem "$1") == *'is not connected'* ]]
}

# is_member NODE_ID: whether the leader has it among the members, with a vote or without.
is_member() { [[ -n $LEADER && ${STATUS[LEADER]#*\"members\":} == *"\"node_id\": \"$1\""* ]]; }

# is_learner NODE_ID: whether the leader has it among the members without a vote.
is_learner() {
	[[ -n $LEADER && ${STATUS[LEADER]//[[:space:]]/} == *"\"node_id\":\"$1\",\"role\":\"learner\""* ]]
}

# wait_healthy SECONDS [EXCEPT]: waits until nothing is problems, and prints what still is if that takes longer.
wait_healthy() {
	local deadline=$((SECONDS + $1)) problems
	while :; do
		poll_cluster
		problems=$(health_problems "${2-}")
		[[ -n $problems ]] || return 0
		((SECONDS < deadline)) || { echo "$problems" >&2; return 1; }
		sleep "$POLL_INTERVAL_S"
	done
}

# Has a node that leads hand leadership over. A successor can lose its election to the node that stepped down for it,
# which then leads on until it is told again.
transfer_leadership() {
	local tries
	for ((tries = 0; tries < TRANSFER_ATTEMPTS; tries++)); do
		if as_root "$1" "$SSH_TIMEOUT_S" timeout "$TRANSFER_TIMEOUT_S" /opt/ticketing/current/ticketing drain \
			--config /etc/ticketing/ticketing.toml > /dev/null; then
			echo "$(name_of "$1"): has handed leadership over"
			return 0
		fi
	done
	return 1
}

# A line for each node: what it runs, and how it is.
show_cluster() {
	local slot role version
	for ((slot = 0; slot < NODES; slot++)); do
		role='does not answer'
		if [[ -n ${STATUS[slot]-} ]]; then
			role='follows'
			[[ $slot != "$LEADER" ]] || role='leads'
		fi
		[[ -z ${SKIPPED[slot]-} ]] || { echo "$(name_of "$slot"): was left out"; continue; }
		version=$(as_root "$slot" "$SSH_TIMEOUT_S" readlink /opt/ticketing/current 2> /dev/null) || version='not known'
		echo "$(name_of "$slot"): $role, binary ${version##*/}"
	done
}
