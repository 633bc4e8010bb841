#!/usr/bin/env bash
# make replace-node: has a new node, on another host or on the same one, take the place of slot SLOT's while the
# cluster serves. A run that was cut short is taken up again by the same command.
# replace.sh INVENTORY SLOT HOST [NAME=VALUE...]
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

# A member's member_command waits for a minute each for the new node to have caught up, and for the change to be committed.
MEMBER_TIMEOUT_S=130
MEMBER_ATTEMPTS=5

# member_command WORD...: an member_command about members, to whoever leads.
member_command() {
	local tries
	for ((tries = 0; tries < MEMBER_ATTEMPTS; tries++)); do
		poll_cluster
		[[ -z $LEADER ]] || ! as_root "$LEADER" "$MEMBER_TIMEOUT_S" /opt/ticketing/current/ticketing member "$@" \
			--config /etc/ticketing/ticketing.toml || return 0
		sleep "$POLL_INTERVAL_S"
	done
	return 1
}

# What a run that was cut short leaves in STATE/slot-K.next, until nothing is left to be done: the dir of the new node
# there, its host, and how the old node's host is reached.
pending_dir() {
	local dir='' host=''
	[[ ! -f $STATE/slot-$1.next ]] || read -r dir host _ < "$STATE/slot-$1.next"
	[[ $host != "${HOST[$1]}" ]] || echo "$dir"
}

# Forgets the node that a run fallback began with, on another host or on one that has lost it since.
abandon_pending() {
	local dir host id
	read -r dir host _ < "$STATE/slot-$1.next"
	rm "$STATE/slot-$1.next"
	[[ $dir != "$(slot_dir "$1")" ]] || return 0
	id=$(node_id "$1" "$dir")
	echo "node $id, which a run fallback began with on $host, is given up"
}

# Takes those out of the cluster that were to have the slot and never got it.
remove_learners() {
	local dir id
	poll_cluster
	for dir in "$STATE/slot-$1"-*/; do
		[[ -d $dir ]] || continue
		id=$(node_id "$1" "$(basename "$dir")")
		! is_learner "$id" || member_command remove --node-id "$id"
	done
}

# The new node's dir: that of a run fallback, or a new one.
prepare_node_dir() {
	local slot=$1 output dir
	dir=$(pending_dir "$slot")
	if [[ -z $dir ]]; then
		output=$("$BINARY" cluster add-node --dir "$STATE" --slot "$slot" --host "$(ip_of "${PEER[slot]}")" \
			--peer-port "${PEER[slot]##*:}" --admin-port "${ADMIN[slot]##*:}")
		[[ $output =~ (slot-$slot-[0-9a-f]{8}) ]]
		dir=${BASH_REMATCH[1]}
		echo "$dir ${HOST[slot]} ${HOST[NODES]} ${SSH_PORT[NODES]} ${SSH_USER[NODES]}" > "$STATE/slot-$slot.next"
	fi
	if [[ $dir != "$(slot_dir "$slot")" ]]; then
		# Those that the slot's node has now: they may have been changed since the cluster was made, or since a run fallback.
		rm -f "$STATE/$dir"/*.token
		cp -p "$STATE/$(slot_dir "$slot")"/*.token "$STATE/$dir/"
	fi
	echo "$dir"
}

# Puts the new host into the slot. The old node's stays within reach, behind the slots.
assign_new_host() {
	local slot=$1 old_ssh=("${HOST[$1]}" "${SSH_PORT[$1]}" "${SSH_USER[$1]}") next=()
	override_slot "$@"
	# Behind a run that was cut short, the inventory may have the new one already.
	[[ -z $(pending_dir "$slot") ]] || read -ra next < "$STATE/slot-$slot.next"
	[[ ${#next[@]} -ne 5 ]] || old_ssh=("${next[@]:2}")
	HOST[NODES]=${old_ssh[0]} SSH_PORT[NODES]=${old_ssh[1]} SSH_USER[NODES]=${old_ssh[2]}
}

# Has the slot mean its other host: the old one instead of the new, or back.
swap_hosts() {
	local slot=$1 array other
	for array in HOST SSH_PORT SSH_USER; do
		local -n list=$array
		other=${list[slot]}
		list[slot]=${list[NODES]}
		list[NODES]=$other
	done
}

# check_peers SLOT: ends the script unless the other nodes are well. The old node may lead, or, behind a run that was cut
# short, the new one.
check_peers() {
	swap_hosts "$1"
	poll_cluster
	if [[ $LEADER == "$1" ]]; then
		require_healthy_peers "$1"
		swap_hosts "$1"
	else
		swap_hosts "$1"
		require_healthy_peers "$1"
	fi
}

# If the old node leads, it hands leadership over first. From then on it takes none, so this comes behind all that can be
# refused.
drain_old() {
	swap_hosts "$1"
	poll_cluster
	if [[ $LEADER == "$1" ]]; then
		CURRENT_STEP="$(name_of "$1"): hand leadership over"
		transfer_leadership "$1"
		CURRENT_STEP=''
	fi
	swap_hosts "$1"
}

# The binary that the cluster uses, from a host that has it.
fetch_binary() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "$1" ]] || continue
		as_root "$slot" "$COPY_TIMEOUT_S" cat /opt/ticketing/current/ticketing > "$WORK/ticketing" || continue
		chmod +x "$WORK/ticketing"
		return
	done
	return 1
}

require_healthy_peers() {
	wait_healthy "$HEALTHY_S" "$1" || { echo 'refused: the other nodes have to be well first' >&2; exit 1; }
}

# The old node has lost its slot, and ends by itself if it still runs; its machine need not start it again.
retire() {
	local old=${HOST[NODES]}
	if as_root "$NODES" "$SSH_TIMEOUT_S" systemctl disable --now --quiet ticketing.service 2> /dev/null; then
		echo "$old: the old node is stopped for good; its data dir can be removed"
	else
		echo "$old: not reached; if its node comes back it ends by itself with exit code 18"
	fi
}

main() {
	local inventory=$1 slot=$2 line="node ${*:3}" other dir id old fallback
	read_inventory "$inventory"
	[[ -n $(cluster_id) ]] || { echo "no cluster in $STATE: make deploy first" >&2; exit 1; }
	[[ $slot =~ ^[0-4]$ && $slot -lt $NODES ]] || { echo "SLOT=$slot: this cluster has slots 0 to $((NODES - 1))" >&2; exit 1; }
	lock_cluster
	assign_new_host "$slot" "${@:3}"
	old=${HOST[NODES]}
	require_same_tokens

	# Before the new node has a dir here, its host is judged.
	dir=$(pending_dir "$slot")
	if [[ -n $dir ]] && probe "$slot" "$dir" > "$WORK/problems" && is_lost "$slot" "$(placed "$dir")"; then
		echo "$(name_of "$slot"): the node that a run fallback brought there is lost; another one is made"
		dir=''
	fi
	# Whether a disk that fails can be mended only the operator knows.
	[[ -z $dir ]] || echo "$(name_of "$slot"): goes on with node $(node_id "$slot" "$dir"), which a run fallback began" \
		"with; to have another one made instead, remove $STATE/slot-$slot.next first"
	check_host "$slot" "$dir" || { echo 'refused: nothing was changed' >&2; exit 1; }
	check_peers "$slot"
	CURRENT_STEP='fetch the binary that the cluster uses'
	fetch_binary "$slot"
	BINARY=$WORK/ticketing
	VERSION=$(version_of "$BINARY")
	CURRENT_STEP='make the new node in the dir of the cluster'
	[[ -n $dir || ! -f $STATE/slot-$slot.next ]] || abandon_pending "$slot"
	dir=$(prepare_node_dir "$slot")
	id=$(node_id "$slot" "$dir")
	CURRENT_STEP=''
	check_config "$slot" "$dir" || {
		echo "the new node needs what is missing (its host's certificate and key, say) in $STATE/$dir; then run the same again" >&2
		exit 1
	}

	# On the old host the new node may run already, from a run fallback.
	[[ $old == "${HOST[slot]}" && $(fact "$slot" node) == "$id" ]] || drain_old "$slot"
	require_healthy_peers "$slot"
	check_host "$slot" "$dir"
	if [[ $(fact "$slot" node) != "$id" && $(fact "$slot" active) == active ]]; then
		CURRENT_STEP="$(name_of "$slot"): stop the old node"
		as_root "$slot" "$SSH_TIMEOUT_S" systemctl stop ticketing.service
		FACT[$slot.active]=inactive
	fi
	sync_host "$slot" "$dir"
	reload_nodes

	if [[ $dir != "$(slot_dir "$slot")" ]]; then
		# A run fallback may have ended while it waited for the slot: then the node has it, and is no learner to be.
		CURRENT_STEP="node $id: become a learner"
		is_member "$id" || member_command add-learner --node-id "$id" --peer-addr "${PEER[slot]}"
		CURRENT_STEP="node $id: take slot $slot"
		member_command replace --slot "$slot" --node-id "$id"
	fi
	CURRENT_STEP='note who fills the slot now'
	echo "$dir" > "$STATE/slot-$slot.now"
	cp -p "$inventory" "$inventory.new"
	sed "${LINE[slot]}s|.*|$line|" "$inventory" > "$inventory.new"
	mv "$inventory.new" "$inventory"
	write_client_config
	echo "$inventory has $line for slot $slot now"
	CURRENT_STEP='take out learners that were given up'
	remove_learners "$slot"
	CURRENT_STEP=''

	# They find the new node without it; it is for a start after all have been down.
	for ((other = 0; other < NODES; other++)); do
		[[ $other -ne $slot ]] || continue
		check_host "$other" "$(slot_dir "$other")"
		sync_host "$other" "$(slot_dir "$other")" file
	done
	reload_nodes
	CURRENT_STEP="$(name_of "$slot"): note what the others would go back to"
	# What this host had fallback is none of this cluster's affair.
	FACT[$slot.previous]=''
	fallback=$(cluster_previous_version)
	[[ -z $fallback ]] || copy_from_peer "$slot" "$fallback"
	run_remote "$slot" "$SSH_TIMEOUT_S" host set_previous "$fallback"
	CURRENT_STEP=''
	wait_healthy "$HEALTHY_S" || { echo "not healthy within $HEALTHY_S s: make cluster-status INVENTORY=$inventory" >&2; exit 1; }
	show_cluster
	[[ $old == "${HOST[slot]}" ]] || retire
	rm "$STATE/slot-$slot.next"
	echo "clients: $STATE/client.toml has the new list of addresses"
}

main "$@"
