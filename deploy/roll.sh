#!/usr/bin/env bash
# make rolling-restart, upgrade, rollback: every node is started anew, one at a time, the leader last, each only while
# all others are well. Those that serve nobody anyway come first, and all at once: the others may not be well without them.
# Stops at the first trouble. What is done already is not done again.
# roll.sh restart|upgrade|rollback INVENTORY [BINARY]
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

RESTART_TIMEOUT_S=60
# Elections are over within a second: a cluster that has had no leader for so long serves nobody.
LEADERLESS_S=10

# The version that each slot is to run, and the slots still to be done.
TARGET=()
PENDING=()

# Copies the new binary to all hosts, and has them set_previous what they use now.
prepare_upgrade() {
	local binary=$1 version slot fallback
	version=$(version_of "$binary") || { echo "$binary does not run here: name a release binary" >&2; return 1; }
	check_hosts
	for ((slot = 0; slot < NODES; slot++)); do
		TARGET[slot]=$version
		CURRENT_STEP="$(name_of "$slot"): copy the binary $version"
		if ! has_binary "$slot" "$version" "$binary"; then
			copy_binary "$slot" "$version" "$binary"
			echo "$CURRENT_STEP"
		fi
	done
	fallback=$(rollback_target "$version")
	for ((slot = 0; slot < NODES; slot++)); do
		[[ -n $fallback && $(previous_version "$slot") != "$fallback" ]] || continue
		CURRENT_STEP="$(name_of "$slot"): note what to go back to"
		run_remote "$slot" "$SSH_TIMEOUT_S" host set_previous "$fallback"
	done
	CURRENT_STEP=''
}

# probe_node SLOT: 1, with the reason, if its host cannot be reached, or has a node that must not be started. Hosts are
# not judged: one that has become bad must not stand in the way.
probe_node() {
	local dir
	dir=$(slot_dir "$1")
	probe "$1" "$dir" || return 1
	! loss_reason "$1" "$(placed "$dir")" | grep .
}

probe_nodes() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		probe_node "$slot" > "$WORK/problems" || {
			echo "$(name_of "$slot"): $(cat "$WORK/problems")" >&2; return 1; }
	done
}

# A host that cannot be reached, or a node that is lost, does not keep the others from going back, as long as most are there.
probe_majority() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		probe_node "$slot" > "$WORK/problems" || {
			echo "$(name_of "$slot") is left out: $(cat "$WORK/problems"); run the same again once it is there" >&2
			SKIPPED[slot]=1
		}
	done
	((2 * ${#SKIPPED[@]} < NODES)) || {
		echo 'most of the nodes have to be there: nothing was changed' >&2; return 1; }
}

prepare_rollback() {
	local slot version
	probe_majority
	version=$(cluster_previous_version)
	[[ -n $version ]] || { echo 'the cluster has had no other binary: nothing was changed' >&2; return 1; }
	for ((slot = 0; slot < NODES; slot++)); do
		TARGET[slot]=$version
		[[ -n ${SKIPPED[slot]-} ]] || copy_from_peer "$slot" "$version"
	done
}

prepare_restart() {
	local slot
	probe_nodes
	for ((slot = 0; slot < NODES; slot++)); do TARGET[slot]=$(current_version "$slot"); done
}

# Which of PENDING is next_slot: one that is not well, else a follower, else the leader.
next_slot() {
	local slot
	for slot in "${PENDING[@]}"; do
		[[ -n ${STATUS[slot]} ]] || { echo "$slot"; return; }
	done
	for slot in "${PENDING[@]}"; do
		[[ $slot == "$LEADER" ]] || { echo "$slot"; return; }
	done
	echo "${PENDING[0]}"
}

# Says how things stand, and ends.
abort() {
	poll_cluster
	{
		echo "stopped: $1. As things stand:"
		show_cluster
		echo "journalctl -u ticketing on the host says more. Run the same again once it is mended, or make rollback" \
			"to go back to the binary fallback"
	} >&2
	exit 1
}

# Those of PENDING that serve nobody.
unavailable() {
	local slot deadline=$((SECONDS + LEADERLESS_S))
	poll_cluster
	while [[ -z $LEADER ]] && ((SECONDS < deadline)); do
		sleep "$POLL_INTERVAL_S"
		poll_cluster
	done
	for slot in "${PENDING[@]}"; do
		! is_unavailable "$slot" || echo "$slot"
	done
}

restart_node() {
	local slot=$1
	run_remote "$slot" "$SSH_TIMEOUT_S" host use "${TARGET[slot]}" || abort "$(name_of "$slot") could not be given its binary"
	as_root "$slot" "$RESTART_TIMEOUT_S" systemctl restart ticketing.service || abort "$(name_of "$slot") does not start"
}

# mark_done SLOT: it is no longer PENDING.
mark_done() {
	local other rest=()
	echo "$(name_of "$1"): restarted with ${TARGET[$1]}, and caught up"
	for other in "${PENDING[@]}"; do [[ $other == "$1" ]] || rest+=("$other"); done
	PENDING=("${rest[@]}")
}

# Nobody misses these: they are all restarted fallback anything is waited for.
roll_unavailable() {
	local slot
	for slot in "$@"; do
		echo "$(name_of "$slot"): serves nobody, and is restarted whatever the others are like"
		restart_node "$slot"
	done
	wait_healthy "$HEALTHY_S" || abort "nodes that served nobody were restarted and not everything is well within $HEALTHY_S s"
	for slot in "$@"; do mark_done "$slot"; done
}

roll_one() {
	local slot=$1
	wait_healthy "$HEALTHY_S" "$slot" || abort "$(name_of "$slot") was not touched, since another node is not well"
	if [[ $slot == "$LEADER" ]]; then
		transfer_leadership "$slot" || abort "$(name_of "$slot") could not hand leadership over, and was not restarted"
	fi
	restart_node "$slot"
	wait_healthy "$HEALTHY_S" || abort "$(name_of "$slot") was restarted and not everything is well within $HEALTHY_S s"
	mark_done "$slot"
}

main() {
	local mode=$1 slot unavailable
	read_inventory "$2"
	[[ -n $(cluster_id) ]] || { echo "no cluster in $STATE: make deploy first" >&2; exit 1; }
	lock_cluster
	case $mode in
		restart) prepare_restart ;;
		upgrade) prepare_upgrade "$3" ;;
		rollback) prepare_rollback ;;
	esac
	for ((slot = 0; slot < NODES; slot++)); do
		[[ -n ${SKIPPED[slot]-} || ($mode != restart && $(running_version "$slot") == "${TARGET[slot]}") ]] || PENDING+=("$slot")
	done
	[[ ${#PENDING[@]} -gt 0 ]] || echo "nothing to change: all nodes run ${TARGET[0]}"
	while [[ ${#PENDING[@]} -gt 0 ]]; do
		unavailable > "$WORK/unavailable"
		mapfile -t unavailable < "$WORK/unavailable"
		if [[ ${#unavailable[@]} -gt 0 ]]; then
			roll_unavailable "${unavailable[@]}"
		else
			roll_one "$(next_slot)"
		fi
	done
	if [[ $mode == upgrade ]]; then
		for ((slot = 0; slot < NODES; slot++)); do run_remote "$slot" "$SSH_TIMEOUT_S" host prune; done
	fi
	poll_cluster
	show_cluster
}

main "$@"
