#!/usr/bin/env bash
# make cluster-status INVENTORY=FILE: shows every node, and exits with code 1 if the cluster is unhealthy.
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

read_inventory "$1"
[[ -z $(cluster_id) ]] || require_cluster
poll_cluster
show_cluster
if [[ -n $LEADER ]]; then
	as_root "$LEADER" "$SSH_TIMEOUT_S" /opt/ticketing/current/ticketing status --config /etc/ticketing/ticketing.toml || true
fi
# Different settings are not among `health_problems`, which would stop the restart that repairs them.
problems=$(health_problems; printf '%s\n' "${STATUS[@]}" | sed -n 's|^ *"message": "\(.* differs from .*\)",*$|\1|p' | sort -u)
[[ -z $problems ]] || { echo "$problems" >&2; dial_errors >&2; exit 1; }
