# shellcheck shell=bash
# Upgrades and rollbacks between two different builds: from OLDER to the release files in DIST.

printf '%s\n' 'node host-0.test' 'node host-1.test' 'node host-2.test client=locks-2.test:5225' \
	'ssh_config ssh.conf' > "$INVENTORY"
archive=$(echo "$DIST"/ticketing-*-"$(uname -m)"-linux.tar.gz)
package=$(echo "$DIST"/ticketing_*_"$(dpkg --print-architecture)".deb)

# Prints the version that the nodes report.
reported_versions() {
	on_host "$TEST_DIR" 0 'sudo ticketing status --json' | jq -r '.members[].version // empty' | sort -u
}

begin_case 'the older build is deployed'
expect_exit 0 operate deploy BINARY="$OLDER"
older=$(on_host "$TEST_DIR" 0 'readlink /opt/ticketing/current')
older_version=$(reported_versions)

begin_case 'a binary that runs only on this machine is refused before any restart'
printf '#!/bin/sh\n[ "$(cat /etc/hostname)" != host-2 ] && echo ticketing 9.9.9\n' > "$TEST_DIR/foreign"
expect_exit 1 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/foreign"
expect_output 'slot 2 (host-2.test): the binary does not run on this host'
expect_version "$older"

begin_case 'an upgrade to the archive under load'
under_load operate upgrade BINARY="$archive"
expect_version "$(short_checksum "$BINARY")"
[[ $(reported_versions) != "$older_version" ]] || fail "both builds are $older_version; set OLDER to another one"
[[ "ticketing $(reported_versions)" == "$("$BINARY" --version)" ]] || fail 'the nodes report another version'

begin_case 'the Debian package has the same binary, and cannot be installed over a deployment'
expect_exit 0 operate upgrade BINARY="$package"
expect_output 'nothing to change'
scp -q -F "$TEST_DIR/ssh.conf" -O "$package" root@10.99.0.10:/tmp/ticketing.deb
expect_exit 1 on_host "$TEST_DIR" 0 'dpkg --install /tmp/ticketing.deb'
expect_output 'make deploy manages this host'

begin_case 'a rollback under load'
under_load operate rollback
expect_version "$older"
expect_exit 0 "$BINARY" deploy rollback "$INVENTORY"
expect_output 'nothing to change'
