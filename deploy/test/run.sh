#!/usr/bin/env bash
# Runs the file of cases that CASES names on simulated hosts; see the deploy-* suites in tests/suites.mk.
# Usage: run.sh [DIR]. It uses only the release files in DIST, and for upgrades those in PREVIOUS.
set -euo pipefail
TESTS=$(cd "$(dirname "$0")" && pwd)
GROUP=ticketing-deploy-test-$$
# On an idle machine, the suite takes less than half of this timeout.
TIMEOUT_S=1800

# Rerun this script in new namespaces, so that all its processes exit with it, then clean up.
if [[ -z ${INNER_GROUP-} ]]; then
	dir=$(mktemp -d -p "${1:-/var/tmp}" ticketing-deploy-test.XXXXXX)
	# shellcheck disable=SC2317 # Called by the trap.
	cleanup() {
		mkdir -p "$dir/cgroup"
		mount -t cgroup2 cgroup2 "$dir/cgroup"
		find "$dir/cgroup/$GROUP" -depth -type d -exec rmdir {} + 2> /dev/null || true
		umount "$dir/cgroup"
		[[ -n ${KEEP-} ]] || rm -rf "$dir"
	}
	trap cleanup EXIT
	trap 'exit 130' INT TERM
	# unshare ignores SIGTERM.
	INNER_GROUP=$GROUP timeout --foreground --verbose --signal KILL "$TIMEOUT_S" \
		unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$dir"
	exit
fi
GROUP=$INNER_GROUP
TEST_DIR=$1
export TMPDIR=$TEST_DIR
tar -xf "$DIST"/ticketing-*-"$(uname -m)"-linux.tar.gz -C "$TEST_DIR"
RELEASE=$(echo "$TEST_DIR"/ticketing-*)
BINARY=$RELEASE/bin/ticketing LOADGEN=$RELEASE/bin/ticketing-loadgen
DEPLOY=$RELEASE/share/ticketing DOCS=$RELEASE/share/doc/ticketing/docs
ln -s "$DEPLOY/Makefile" "$TEST_DIR"
INVENTORY=$TEST_DIR/hosts.inventory
# shellcheck source=hosts.sh
source "$TESTS/hosts.sh"
# shellcheck source=helpers.sh
source "$TESTS/helpers.sh"

start_network "$TEST_DIR" 5
if [[ ${CASES-} == guests/* ]]; then
	CASES="guests/qemu guests/helpers $CASES"
else
	begin_case 'starting the hosts'
	start_hosts "$TEST_DIR" 5
fi
for cases in $CASES; do
	# shellcheck source=lifecycle.sh
	source "$TESTS/$cases.sh"
done
echo "deploy: passed in $SECONDS s"
