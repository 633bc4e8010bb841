#!/usr/bin/env bash
# make replace-node: replaces the node in SLOT with a new one, on the same or another host, while the cluster
# keeps serving. Rerunning the command resumes an interrupted replacement.
# Usage: replace.sh INVENTORY SLOT HOST [NAME=VALUE...]
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

# `ticketing member` waits about a minute for the new node to catch up and for the change to commit.
MEMBER_TIMEOUT_S=130
MEMBER_ATTEMPTS=5

# member_command ARG...: runs `ticketing member` on the current leader, with retries.
member_command() {
	local tries
	for ((tries = 0; tries < MEMBER_ATTEMPTS; tries++)); do
		poll_cluster
		[[ -z $LEADER ]] || ! admin_command "$LEADER" "$MEMBER_TIMEOUT_S" member "$@" || return 0
		sleep "$POLL_INTERVAL_S"
	done
	return 1
}

# Prints the new node's directory if a replacement onto this host is unfinished. Until a replacement completes,
# STATE/slot-K.next holds `NEW_DIR NEW_HOST OLD_HOST OLD_SSH_PORT OLD_SSH_USER`.
pending_dir() {
	local dir='' host=''
	[[ ! -f $STATE/slot-$1.next ]] || read -r dir host _ < "$STATE/slot-$1.next"
	[[ $host != "${HOST[$1]}" ]] || echo "$dir"
}

# Abandons an unfinished replacement whose node is lost or is on a different host.
abandon_pending() {
	local dir host id
	read -r dir host _ < "$STATE/slot-$1.next"
	rm "$STATE/slot-$1.next"
	[[ $dir != "$(slot_dir "$1")" ]] || return 0
	id=$(node_id "$1" "$dir")
	echo "abandoning node $id on $host, left by an earlier run"
}

# remove_learners SLOT NEW_ID: removes the learners of the slot's abandoned replacements, whose number is limited.
remove_learners() {
	local dir id
	poll_cluster
	for dir in "$STATE/slot-$1"-*/; do
		[[ -d $dir ]] || continue
		id=$(node_id "$1" "$(basename "$dir")")
		[[ $id == "$2" ]] || ! has_verdict "$LEADER" "member - $id" || member_command remove --node-id "$id"
	done
}

# Prints the new node's directory, creating it unless an earlier run did.
prepare_node_dir() {
	local slot=$1 output dir file member
	dir=$(pending_dir "$slot")
	member=$STATE/$(slot_dir $(((slot + 1) % NODES)))
	if [[ -z $dir ]]; then
		# `make deploy` takes a deleted credentials file to mean that there are no credentials.
		[[ -f $member/credentials.toml ]] || sed -i '/^credentials_file/d' "$member/ticketing.toml"
		output=$("$BINARY" cluster add-node --dir "$STATE" --slot "$slot" --from "$member/ticketing.toml" \
			--host "$(host_of "${PEER[slot]}")" --peer-port "${PEER[slot]##*:}" --admin-port "${ADMIN[slot]##*:}")
		[[ $output =~ (slot-$slot-[0-9a-f]{8}) ]]
		dir=${BASH_REMATCH[1]}
		echo "$dir ${HOST[slot]} ${HOST[NODES]} ${SSH_PORT[NODES]} ${SSH_USER[NODES]}" > "$STATE/slot-$slot.next"
	fi
	if [[ $dir != "$(slot_dir "$slot")" ]]; then
		# The member's own config does not name every token file, and an earlier run may have missed a rotation.
		rm -f "$STATE/$dir"/{*.token,credentials.toml}
		for file in "$member"/{*.token,credentials.toml}; do
			[[ ! -f $file ]] || cp -p "$file" "$STATE/$dir/"
		done
	fi
	echo "$dir"
}

# Assigns the new host to the slot, and keeps the old host's ssh settings at index NODES.
assign_new_host() {
	local slot=$1 old_ssh=("${HOST[$1]}" "${SSH_PORT[$1]}" "${SSH_USER[$1]}") next=()
	override_slot "$@"
	# After an interrupted run, the inventory may already list the new host.
	[[ -z $(pending_dir "$slot") ]] || read -ra next < "$STATE/slot-$slot.next"
	[[ ${#next[@]} -ne 5 ]] || old_ssh=("${next[@]:2}")
	HOST[NODES]=${old_ssh[0]} SSH_PORT[NODES]=${old_ssh[1]} SSH_USER[NODES]=${old_ssh[2]}
}

# Switches the slot between its old and new host.
swap_hosts() {
	local slot=$1 array other
	for array in HOST SSH_PORT SSH_USER; do
		local -n list=$array
		other=${list[slot]}
		list[slot]=${list[NODES]}
		list[NODES]=$other
	done
}

# check_peers SLOT: exits unless the other nodes are a working majority. The leader may be the slot's old node or,
# after an interrupted run, its new node.
check_peers() {
	swap_hosts "$1"
	poll_cluster
	if [[ $LEADER == "$1" ]]; then
		require_majority "$1"
		swap_hosts "$1"
	else
		swap_hosts "$1"
		reach_leader
		require_majority "$1"
	fi
}

# update_others SLOT PEER_ADDRESS: brings the files on the other hosts up to date, with this address for SLOT.
update_others() {
	local other PEER=("${PEER[@]}")
	PEER[$1]=$2
	for other in $(active_slots); do
		[[ $other -ne $1 ]] || continue
		probe_or_skip "$other" || continue
		certify "$other" "$(slot_dir "$other")"
		check_config "$other" "$(slot_dir "$other")"
		sync_host "$other" "$(slot_dir "$other")" 'file|remove|reload'
	done
	reload_nodes
}

# Transfers leadership away from the old node. A drained node stays drained, so call this only after the checks
# that can reject the replacement.
drain_old() {
	swap_hosts "$1"
	poll_cluster
	if [[ $LEADER == "$1" ]]; then
		CURRENT_STEP="$(name_of "$1"): transfer leadership"
		transfer_leadership "$1"
		CURRENT_STEP=''
	fi
	swap_hosts "$1"
}

# Downloads the binary of one of the other nodes that serve. An upgrade may have left a broken one on the rest.
fetch_binary() {
	local slot
	for slot in $(active_slots); do
		if [[ $slot == "$1" ]] || ! has_verdict "$slot" serving; then continue; fi
		as_root "$slot" "$COPY_TIMEOUT_S" cat /opt/ticketing/current/ticketing > "$WORK/ticketing" || continue
		chmod +x "$WORK/ticketing"
		return
	done
	return 1
}

require_majority() {
	wait_for_no "$MAJORITY_S" majority_problems "$1" && return
	if [[ -n $LEADER ]]; then
		echo "refused: no majority would be left without slot $1; repair or replace the nodes above first" >&2
	else
		echo "refused: a replacement needs a leader. $MAJORITY_DOWN" >&2
	fi
	exit 1
}

# A replaced node exits by itself. Disable its service so that it does not start again at boot.
retire() {
	local old=${HOST[NODES]}
	if as_root "$NODES" "$SSH_TIMEOUT_S" systemctl disable --now --quiet ticketing.service 2> /dev/null; then
		echo "$old: the old node is stopped and disabled; its data directory can be removed"
	else
		echo "$old: unreachable; if the old node comes back, it will exit with code 18"
	fi
}

main() {
	local inventory=$1 slot=$2 line="node ${*:3}" other dir id old old_peer fallback
	read_inventory "$inventory"
	require_cluster
	[[ $slot =~ ^[0-4]$ && $slot -lt $NODES ]] || { echo "SLOT=$slot: this cluster has slots 0 to $((NODES - 1))" >&2; exit 1; }
	lock_cluster
	old_peer=${PEER[slot]}
	assign_new_host "$slot" "${@:3}"
	old=${HOST[NODES]}
	require_same_tokens "$slot"

	# Check the host before creating the new node.
	dir=$(pending_dir "$slot")
	if [[ -n $dir ]] && probe "$slot" "$dir" > "$WORK/problems" && is_lost "$slot" "$(placed "$dir")"; then
		echo "$(name_of "$slot"): the node from an earlier run is lost; creating another"
		dir=''
	fi
	# Reuse the node from an earlier run by default: only the operator can tell whether its failing disk is repairable.
	[[ -z $dir ]] || echo "$(name_of "$slot"): resuming with node $(node_id "$slot" "$dir") from an earlier run;" \
		"to create a new node instead, remove $STATE/slot-$slot.next first"
	check_host "$slot" "$dir" || { echo 'refused: nothing was changed' >&2; exit 1; }
	for ((other = 0; other < NODES; other++)); do [[ $other -eq $slot ]] || probe_or_skip "$other" || true; done
	check_peers "$slot"
	CURRENT_STEP='fetch the binary that the cluster uses'
	fetch_binary "$slot"
	BINARY=$WORK/ticketing
	VERSION=$(version_of "$BINARY")
	CURRENT_STEP='check the state directory'
	require_own_files
	# The new node gets the state directory's tokens and CA, so the others need any change that was not deployed yet.
	CURRENT_STEP='update the other nodes'
	update_others "$slot" "$old_peer"
	CURRENT_STEP='create the new node in the state directory'
	[[ -n $dir || ! -f $STATE/slot-$slot.next ]] || abandon_pending "$slot"
	dir=$(prepare_node_dir "$slot")
	id=$(node_id "$slot" "$dir")
	certify "$slot" "$dir"
	CURRENT_STEP=''
	check_config "$slot" "$dir" || {
		echo "put the missing files (such as the host's certificate and key) in $STATE/$dir, then rerun the command" >&2
		exit 1
	}

	# In a same-host replacement, an earlier run may already have started the new node.
	[[ $old == "${HOST[slot]}" && $(fact "$slot" node) == "$id" ]] || drain_old "$slot"
	require_majority "$slot"
	check_host "$slot" "$dir"
	# A node without its data keeps restarting, and would start on the new node's files before they are complete.
	if [[ $(fact "$slot" node) != "$id" && $(fact "$slot" active) =~ ^(active|activating)$ ]]; then
		CURRENT_STEP="$(name_of "$slot"): stop the old node"
		as_root "$slot" "$SSH_TIMEOUT_S" systemctl stop ticketing.service
		FACT[$slot.active]=inactive
	fi
	sync_host "$slot" "$dir"
	reload_nodes

	if [[ $dir != "$(slot_dir "$slot")" ]]; then
		CURRENT_STEP='remove abandoned learners'
		remove_learners "$slot" "$id"
		# An interrupted run may already have added or even promoted the node.
		CURRENT_STEP="node $id: become a learner"
		has_verdict "$LEADER" "member . $id" || member_command add-learner --node-id "$id" --peer-addr "${PEER[slot]}"
		CURRENT_STEP="node $id: take slot $slot"
		member_command replace --slot "$slot" --node-id "$id"
	fi
	CURRENT_STEP='record the new node of the slot'
	echo "$dir" > "$STATE/slot-$slot.now"
	cp -p "$inventory" "$inventory.new"
	sed "${LINE[slot]}s|.*|$line|" "$inventory" > "$inventory.new"
	mv "$inventory.new" "$inventory"
	write_client_config "$slot"
	echo "updated slot $slot in $inventory: $line"
	CURRENT_STEP=''

	# The running nodes already know the new address. Their configs need it for a restart of the whole cluster.
	update_others "$slot" "${PEER[slot]}"
	CURRENT_STEP="$(name_of "$slot"): record the rollback version"
	# Ignore any `previous` link from before the host joined this cluster.
	FACT[$slot.previous]=''
	fallback=$(cluster_previous_version)
	[[ -z $fallback ]] || copy_from_peer "$slot" "$fallback"
	run_remote "$slot" "$SSH_TIMEOUT_S" host set_previous "$fallback"
	CURRENT_STEP=''
	wait_for_no "$HEALTHY_S" node_problems "$slot" || {
		echo "not healthy within $HEALTHY_S s; see make cluster-status INVENTORY=$inventory" >&2; exit 1; }
	show_cluster
	[[ $old == "${HOST[slot]}" ]] || retire
	rm "$STATE/slot-$slot.next"
	update_gateway_addresses
	echo "clients: each $STATE/client*/client.toml has the new list of addresses"
	[[ $old == "${HOST[slot]}" ]] || echo "Prometheus: replace the target of $old with that of ${HOST[slot]}"
	[[ ${#SKIPPED[@]} -eq 0 ]] || echo "next, replace slot ${!SKIPPED[*]}, or run make deploy once its host is back"
}

main "$@"
