#!/usr/bin/env bash
# make deploy: brings a cluster to its hosts, or what of it is missing there.
# deploy.sh INVENTORY BINARY; DRY_RUN=1 only says what it would do.
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

BINARY=$2
DRY_RUN=${DRY_RUN:-}

main() {
	local slot
	read_inventory "$1"
	VERSION=$(version_of "$BINARY") || { echo "$BINARY does not run here: name a release binary" >&2; exit 1; }
	check_hosts
	if [[ -z $(cluster_id) ]]; then
		CHANGED=1
		if [[ -n $DRY_RUN ]]; then
			echo "would make a new cluster in $STATE"
			STATE=$WORK/cluster
			init_cluster "$STATE"
		else
			# Whole or not at all.
			rm -rf "$STATE.new"
			init_cluster "$STATE.new"
			mv -T "$STATE.new" "$STATE"
			echo "new cluster $(cluster_id), kept in $STATE: keep it, nodes are replaced with it"
		fi
	fi
	lock_cluster
	require_same_tokens
	[[ -n $DRY_RUN || $(cat "$STATE/client.toml") == "$(client_config)" ]] || write_client_config
	check_configs
	for ((slot = 0; slot < NODES; slot++)); do
		sync_host "$slot" "$(slot_dir "$slot")"
	done
	reload_nodes
	[[ -z $DRY_RUN ]] || { echo 'dry run: nothing was changed'; return; }
	wait_healthy "$HEALTHY_S" || { echo "not healthy within $HEALTHY_S s: journalctl -u ticketing on the host says why" >&2; exit 1; }
	[[ $CHANGED -eq 1 ]] || echo 'nothing to change'
	show_cluster
	[[ $CHANGED -eq 0 ]] || echo "clients: $STATE/client.toml"
	! lacks_tls_ca || echo "clients speak TLS: $STATE/client.toml needs a line tls_ca = \"FILE\", the authority that they are to trust"
	[[ $RESTART_NEEDED -eq 0 ]] || echo "new settings are used from the next start on: make rolling-restart INVENTORY=$1"
	for ((slot = 0; slot < NODES; slot++)); do
		[[ -z $(current_version "$slot") || $(current_version "$slot") == "$VERSION" ]] || {
			echo "$BINARY is $VERSION, which not all nodes use: make upgrade INVENTORY=$1"; break; }
	done
}

main "$@"
