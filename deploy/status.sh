#!/usr/bin/env bash
# make cluster-status INVENTORY=FILE: how the nodes are; 1 if something is problems.
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

read_inventory "$1"
poll_cluster
show_cluster
if [[ -n $LEADER ]]; then
	as_root "$LEADER" "$SSH_TIMEOUT_S" /opt/ticketing/current/ticketing status --config /etc/ticketing/ticketing.toml
fi
problems=$(health_problems)
[[ -z $problems ]] || { echo "$problems" >&2; exit 1; }
