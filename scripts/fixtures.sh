#!/usr/bin/env bash
# Records the current version's archives in tests/fixtures, and lists the checksums of its fixtures.
# Usage: fixtures.sh BINARY. The binary's loadgen must be beside it.
. scripts/common.sh

binary=$1 fixtures=$PWD/tests/fixtures
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# record TEST SUFFIX
record() {
	TEST_SERVER_BINARY=$binary FIXTURE=$work/$version$2.tar.gz \
		cargo test --workspace --locked --test server "fixtures::$1" -- --ignored
}

! grep -q "^$version " tests/releases.txt || fail "$version is released and keeps its fixtures; raise the version"
# This also refuses a binary of another version.
DIST=$work/dist ONLY=archive BINARY=$binary scripts/dist.sh
record record_nodes ''
record record_rooms -rooms
DIST=$work/dist CASES=record-fixture FIXTURE=$work/$version-deployment.tar.gz deploy/test/run.sh

cd "$fixtures"
mv "$work/$version"{,-deployment,-rooms}.tar.gz .
sha256sum "$version"{,-deployment,-rooms}.tar.gz formats/* json-examples/* >"$version.sha256"
