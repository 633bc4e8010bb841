#!/usr/bin/env bash
# make cluster-status INVENTORY=FILE: shows every node and gateway, and exits with code 1 if the cluster is unhealthy.
set -euo pipefail
# shellcheck source=lib/all.sh
source "$(dirname "$0")/lib/all.sh"

read_inventory "$1"
! has_cluster || require_cluster
poll_cluster
show_cluster
[[ -z $LEADER ]] || admin_command "$LEADER" "$SSH_TIMEOUT_S" status || true
# Different settings are not among `health_problems`, which would stop the restart that repairs them.
problems=$(health_problems; gateway_problems; printf '%s\n' "${VERDICTS[@]}" | sed -n 's/^differs . //p' | sort -u)
[[ -z $problems ]] || { echo "$problems" >&2; dial_errors >&2; exit 1; }
