# shellcheck shell=bash
# Loads the deployment library. Only ssh.sh, steps.sh, probe.sh, health.sh and gateways.sh contact the hosts.
shopt -s inherit_errexit
hash jq 2> /dev/null || { echo 'jq is missing on this machine; install the package jq' >&2; exit 1; }
lib=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=inventory.sh
source "$lib/inventory.sh"
# shellcheck source=ssh.sh
source "$lib/ssh.sh"
# shellcheck source=artifact.sh
source "$lib/artifact.sh"
# shellcheck source=preflight.sh
source "$lib/preflight.sh"
# shellcheck source=cluster.sh
source "$lib/cluster.sh"
# shellcheck source=plan.sh
source "$lib/plan.sh"
# shellcheck source=steps.sh
source "$lib/steps.sh"
# shellcheck source=probe.sh
source "$lib/probe.sh"
# shellcheck source=health.sh
source "$lib/health.sh"
# shellcheck source=gateway-files.sh
source "$lib/gateway-files.sh"
# shellcheck source=gateways.sh
source "$lib/gateways.sh"
