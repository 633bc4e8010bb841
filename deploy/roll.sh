#!/usr/bin/env bash
# make rolling-restart, upgrade and rollback. Restarts one node at a time, leader last, and only while the others
# are healthy. Unavailable nodes are restarted first, together, because the quorum may depend on them. Stops at
# the first failure. Upgrades and rollbacks skip nodes that already run the target version.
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
	local binary=$1 version slot fallback
	version=$(version_of "$binary") || { echo "cannot run $binary on this machine; set BINARY to a release build" >&2; return 1; }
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
		CURRENT_STEP="$(name_of "$slot"): record the rollback version"
		run_remote "$slot" "$SSH_TIMEOUT_S" host set_previous "$fallback"
	done
	CURRENT_STEP=''
}

# probe_node SLOT: prints the reason and returns 1 if the host is unreachable or its node is lost. Skips the
# preflight checks, so that a degraded host cannot block a restart or rollback.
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

# Marks unreachable and lost nodes as SKIPPED, and fails unless a majority remains.
probe_majority() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		probe_node "$slot" > "$WORK/problems" || {
			echo "$(name_of "$slot") is skipped: $(cat "$WORK/problems"); rerun the command once it is back" >&2
			SKIPPED[slot]=1
		}
	done
	((2 * ${#SKIPPED[@]} < NODES)) || {
		echo 'a majority of the nodes must be reachable and intact; nothing was changed' >&2; return 1; }
}

prepare_rollback() {
	local slot version
	probe_majority
	version=$(cluster_previous_version)
	[[ -n $version ]] || { echo 'there is no previous version to roll back to; nothing was changed' >&2; return 1; }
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

# Picks from PENDING: unresponsive nodes first, then followers, then the leader.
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
		blockers=$(restart_blockers "$slot")
		[[ -z $blockers ]] || { echo "$blockers" >&2; abort "$(name_of "$slot") was not restarted because it would not start again"; }
	done
}

restart_node() {
	local slot=$1
	run_remote "$slot" "$SSH_TIMEOUT_S" host use "${TARGET[slot]}" || abort "$(name_of "$slot") could not switch binaries"
	as_root "$slot" "$RESTART_TIMEOUT_S" systemctl restart ticketing.service || abort "$(name_of "$slot") failed to start"
}

mark_done() {
	local other rest=()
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
	wait_healthy "$HEALTHY_S" || abort "the unavailable nodes were restarted, but the cluster was not healthy within $HEALTHY_S s"
	for slot in "$@"; do mark_done "$slot"; done
}

roll_one() {
	local slot=$1
	wait_healthy "$HEALTHY_S" "$slot" || abort "$(name_of "$slot") was not restarted because another node is unhealthy"
	require_restartable "$slot"
	if [[ $slot == "$LEADER" ]]; then
		transfer_leadership "$slot" || abort "$(name_of "$slot") was not restarted because the leadership transfer failed"
	fi
	restart_node "$slot"
	wait_healthy "$HEALTHY_S" || abort "$(name_of "$slot") was restarted, but the cluster was not healthy within $HEALTHY_S s"
	mark_done "$slot"
}

main() {
	local mode=$1 slot unavailable
	read_inventory "$2"
	[[ -n $(cluster_id) ]] || { echo "no cluster in $STATE; run make deploy first" >&2; exit 1; }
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
