#!/usr/bin/env bash
# make rolling-restart, upgrade and rollback. Restarts one node at a time, leader last, and only while the others
# are healthy. Unavailable nodes are restarted first, together, because the quorum may depend on them, and then
# unhealthy ones. Skips a dead minority, and stops at the first failure.
# Upgrades and rollbacks skip nodes that already run the target version. Gateways follow the nodes, and precede them in a
# rollback.
# Usage: roll.sh restart|upgrade|rollback INVENTORY [BINARY]
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

RESTART_TIMEOUT_S=60
# An election takes under a second, so a cluster without a leader for this long is considered down.
LEADERLESS_S=10

# The target version of each slot, and the slots that still need a restart.
TARGET=()
PENDING=()

# Copies the new binary to all hosts and records the rollback version.
prepare_upgrade() {
	local binary version slot fallback
	binary=$(unpack_binary "$1")
	version=$(version_of "$binary")
	check_hosts
	probe_gateways
	for slot in $(active_slots; active_gateways); do
		TARGET[slot]=$version
		CURRENT_STEP="$(name_of "$slot"): copy the binary $version"
		if ! has_binary "$slot" "$version" "$binary"; then
			copy_binary "$slot" "$version" "$binary"
			echo "$CURRENT_STEP"
		fi
	done
	fallback=$(rollback_target "$version")
	for slot in $(active_slots); do
		[[ -n $fallback && $(previous_version "$slot") != "$fallback" ]] || continue
		CURRENT_STEP="$(name_of "$slot"): record the rollback version"
		run_remote "$slot" "$SSH_TIMEOUT_S" host set_previous "$fallback"
	done
	CURRENT_STEP=''
}

# Omits the preflight checks, so that a degraded host cannot block a restart or rollback.
probe_majority() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do probe_or_skip "$slot" || true; done
	require_majority_of_hosts
	probe_gateways
}

prepare_rollback() {
	local slot version
	probe_majority
	version=$(cluster_previous_version)
	[[ -n $version ]] || {
		echo 'there is no previous version to roll back to; install one with make upgrade BINARY=PATH' >&2; return 1; }
	for slot in $(active_slots; active_gateways); do
		TARGET[slot]=$version
		copy_from_peer "$slot" "$version"
	done
}

prepare_restart() {
	local slot
	probe_majority
	for slot in $(active_slots; active_gateways); do TARGET[slot]=$(current_version "$slot"); done
}

# Picks from PENDING: unhealthy nodes first, then followers, then the leader.
next_slot() {
	local slot
	for slot in "${PENDING[@]}"; do
		[[ -z $(node_problems "$slot") ]] || { echo "$slot"; return; }
	done
	for slot in "${PENDING[@]}"; do
		[[ $slot == "$LEADER" ]] || { echo "$slot"; return; }
	done
	echo "${PENDING[0]}"
}

abort() {
	poll_cluster
	{
		echo "stopped: $1. Current state:"
		show_cluster
		echo "See journalctl -u ticketing on the host. Fix the cause and rerun the command, or run make rollback" \
			"to return to the previous binary"
	} >&2
	exit 1
}

# Prints the pending slots that are not serving, after allowing time for an election.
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

# A node with damaged files still serves, and may repair them. Once stopped, it is lost.
require_restartable() {
	local slot blockers
	for slot in "$@"; do
		require_verdicts "$slot" "$VERSIONS/${TARGET[slot]}/ticketing"
		blockers=$(details unrestartable "$slot" "$slot")
		# Only the target binary can judge the config: it may know more settings than the running one, or fewer.
		blockers+=$(start_blockers "$slot" "$VERSIONS/${TARGET[slot]}/ticketing")
		[[ -z $blockers ]] || { echo "$blockers" >&2; abort "$(name_of "$slot") was not restarted because it would not start again"; }
	done
}

restart_node() {
	local slot=$1
	run_remote "$slot" "$SSH_TIMEOUT_S" host use "${TARGET[slot]}" || abort "$(name_of "$slot") could not switch binaries"
	as_root "$slot" "$RESTART_TIMEOUT_S" systemctl restart ticketing.service || abort "$(name_of "$slot") failed to start"
}

# Waits only for this node, because another one may need its own restart to recover.
finish_restart() {
	local other rest=()
	wait_for_no "$HEALTHY_S" node_problems "$1" || abort "$(name_of "$1") was restarted, but was not healthy within $HEALTHY_S s"
	echo "$(name_of "$1"): restarted with ${TARGET[$1]} and caught up"
	for other in "${PENDING[@]}"; do [[ $other == "$1" ]] || rest+=("$other"); done
	PENDING=("${rest[@]}")
}

# These nodes are not serving, so restarting them together costs no availability.
roll_unavailable() {
	local slot
	require_restartable "$@"
	for slot in "$@"; do
		echo "$(name_of "$slot"): not serving; restarting it without waiting for the other nodes"
		restart_node "$slot"
	done
	for slot in "$@"; do finish_restart "$slot"; done
}

roll_one() {
	local mode=$1 slot=$2
	# A restart may be the repair of an unhealthy node, so that needs only a majority.
	[[ -n $(node_problems "$slot") ]] || wait_for_no "$HEALTHY_S" health_problems "$slot" \
		|| abort "$(name_of "$slot") was not restarted because another node is unhealthy"
	# A bad binary is worse than the short pause in which a rollback may leave no majority.
	[[ $mode == rollback ]] || wait_for_no "$MAJORITY_S" majority_problems "$slot" \
		|| abort "$(name_of "$slot") was not restarted because the majority needs it; repair or replace the nodes above first"
	require_restartable "$slot"
	if [[ $slot == "$LEADER" ]]; then
		transfer_leadership "$slot" || abort "$(name_of "$slot") was not restarted because the leadership transfer failed"
	fi
	restart_node "$slot"
	finish_restart "$slot"
}

# roll_gateways MODE
roll_gateways() {
	local at
	for at in $(gateways_in_order); do
		[[ $1 == restart || "$(running_version "$at") $(current_version "$at")" != "${TARGET[at]} ${TARGET[at]}" ]] || continue
		[[ $1 == rollback ]] || require_spare_gateway "$at"
		step "$at" '' '' use "${TARGET[at]}" gateway
		restart_gateway "$at"
		echo "$(name_of "$at"): restarted with ${TARGET[at]} and ready"
	done
}

# Only with a leader can a gateway become ready. One that is not ready must not hold up the rollback of the nodes.
can_roll_gateways() { poll_cluster; [[ -n $LEADER && -z $(gateway_problems) ]]; }

main() {
	local mode=$1 slot unavailable
	read_inventory "$2"
	require_cluster
	lock_cluster
	case $mode in
		restart) prepare_restart ;;
		upgrade) prepare_upgrade "$3" ;;
		rollback) prepare_rollback ;;
	esac
	for slot in $(active_slots); do
		[[ $mode != restart && $(running_version "$slot") == "${TARGET[slot]}" ]] || PENDING+=("$slot")
	done
	[[ ${#PENDING[@]} -gt 0 ]] || echo "nothing to change: the nodes run ${TARGET[*]: -1}"
	if [[ $mode == rollback ]] && can_roll_gateways; then roll_gateways "$mode"; fi
	while [[ ${#PENDING[@]} -gt 0 ]]; do
		[[ ${#SKIPPED[@]} -eq 0 ]] || reach_leader
		unavailable > "$WORK/unavailable"
		mapfile -t unavailable < "$WORK/unavailable"
		if [[ ${#unavailable[@]} -gt 0 ]]; then
			roll_unavailable "${unavailable[@]}"
		else
			roll_one "$mode" "$(next_slot)"
		fi
	done
	roll_gateways "$mode"
	if [[ $mode == upgrade ]]; then
		for slot in $(active_slots; active_gateways); do run_remote "$slot" "$SSH_TIMEOUT_S" host prune; done
	fi
	wait_for_no "$HEALTHY_S" health_problems || abort "the cluster was not healthy within $HEALTHY_S s"
	show_cluster
	[[ $mode == rollback ]] || require_complete
}

main "$@"
