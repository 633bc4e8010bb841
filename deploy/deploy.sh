#!/usr/bin/env bash
# make deploy: installs a cluster, or brings its hosts up to date.
# Usage: deploy.sh INVENTORY BINARY. DRY_RUN=1 only prints the plan.
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

DRY_RUN=${DRY_RUN:-}

main() {
	local slot healthy=1
	read_inventory "$1"
	BINARY=$(unpack_binary "$2")
	VERSION=$(version_of "$BINARY")
	! has_cluster || { require_cluster; require_own_files; }
	check_hosts
	if ! has_cluster; then
		CHANGED=1
		if [[ -n $DRY_RUN ]]; then
			echo "would create a new cluster in $STATE"
			STATE=$WORK/cluster
			init_cluster "$STATE"
		else
			# Create the state directory atomically.
			rm -rf "$STATE.new"
			init_cluster "$STATE.new"
			mv -T "$STATE.new" "$STATE"
			echo "created cluster $(cluster_id) in $STATE; keep this directory, it is needed to replace nodes"
		fi
	fi
	lock_cluster
	require_same_tokens
	warn_of_unlisted_gateways
	for ((slot = 0; slot < NODES; slot++)); do
		certify "$slot" "$(slot_dir "$slot")"
	done
	[[ -n $DRY_RUN ]] || write_client_config
	check_configs
	prepare_gateways
	for slot in $(active_slots); do
		sync_host "$slot" "$(slot_dir "$slot")"
	done
	reload_nodes
	[[ -z $DRY_RUN ]] || { sync_gateways; echo 'dry run: nothing was changed'; return; }
	# Print the next steps even if the cluster is unhealthy, because a restart or an upgrade may be the remedy.
	wait_for_no "$HEALTHY_S" health_problems || healthy=0
	if [[ -n $LEADER ]]; then
		sync_gateways
		wait_for_no "$HEALTHY_S" gateway_problems || healthy=0
	else
		for slot in $(active_gateways); do skip_gateway "$slot" 'the cluster has no leader'; done
	fi
	[[ $CHANGED -eq 1 ]] || echo 'nothing to change'
	show_cluster
	[[ $CHANGED -eq 0 ]] || echo "clients: $STATE/client/client.toml"
	[[ $CHANGED -eq 0 || ${#GATEWAYS[@]} -eq 0 ]] || echo "callers of a gateway: $STATE/client-CREDENTIAL/bearer.token, and its ca.pem for HTTPS"
	! lacks_tls_ca || echo "TLS is enabled; add tls_ca = \"FILE\" to $STATE/client/client.toml, naming the CA certificate"
	[[ $RESTART_NEEDED -eq 0 ]] || echo "the new settings need a restart; run make rolling-restart INVENTORY=$1"
	for slot in $(active_slots; active_gateways); do
		[[ -z $(current_version "$slot") || $(current_version "$slot") == "$VERSION" ]] || {
			echo "not all hosts use $VERSION; run make upgrade INVENTORY=$1 BINARY=$2"; break; }
	done
	[[ $healthy -eq 1 ]] || { echo "not healthy within $HEALTHY_S s; see journalctl -u 'ticketing*' on the host" >&2; exit 1; }
	require_complete
}

main "$@"
