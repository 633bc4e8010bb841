# shellcheck shell=bash
# A cluster with TLS and two gateways that the previous release deployed is upgraded to the files in DIST, and back.

# shellcheck source=upgrades/sale.sh
source "$TESTS/upgrades/sale.sh"
package=$(echo "$DIST"/ticketing_*_"$(dpkg --print-architecture)".deb)

cat > "$INVENTORY" <<END
node host-0.test
node host-1.test
node host-2.test
gateway host-0.test credential=shop listen=10.99.0.10:8225 rooms=10.99.0.10:8226 prefix=shop/ prefix=sale
gateway host-4.test credential=shop listen=10.99.0.14:8225 rooms=10.99.0.14:8226
settings settings.toml
ssh_config ssh.conf
END
printf '%s\n' 'cores = "any"' "$SETTINGS" > "$TEST_DIR/settings.toml"

expect_deployed() {
	expect_running "$1" ticketing 0 1 2
	expect_running "$1" ticketing-gateway 0 4
	[[ "ticketing $(admin status --json | jq -r '.members[].version' | sort -u)" == "$("$1" --version)" ]] \
		|| fail 'the nodes report another version'
}

begin_case 'the previous release deploys with its own Makefile'
ln -sf "$PREVIOUS_RELEASE/share/ticketing/Makefile" "$TEST_DIR"
# Release 0.1.0 ignores the port and the user in the ssh config.
for host in 0 1 2 4; do start_other_sshd "$TEST_DIR" "$host" 22; done
expect_exit 0 operate deploy
for host in 0 1 2 4; do on_host "$TEST_DIR" "$host" 'systemctl stop sshd-22'; done
expect_deployed "$PREVIOUS_BINARY"
cp -a "$INVENTORY.cluster/client-shop" "$CALLER"
install_proxy 3
use_gateways 0 4
start_proxy
create_room
ln -sf "$DEPLOY/Makefile" "$TEST_DIR"

begin_case 'a binary that runs only on this machine is refused before any restart'
printf '#!/bin/sh\n[ "$(cat /etc/hostname)" != host-2 ] && exec %q "$@"\n' "$BINARY" > "$TEST_DIR/foreign"
chmod +x "$TEST_DIR/foreign"
expect_exit 1 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/foreign"
expect_output 'slot 2 (host-2.test): the binary does not run on this host'
expect_deployed "$PREVIOUS_BINARY"

begin_case 'make upgrade and then make deploy, during a sale'
upgrade_and_deploy() {
	operate upgrade
	operate deploy
}
during_a_sale upgrade_and_deploy
expect_deployed "$BINARY"
expect_exit 0 operate cluster-status

begin_case "the application's token no longer serves a room"
"$PREVIOUS_BINARY" gateway --config "$CALLER/client.toml" --listen 127.0.0.1:0 --rooms-listen 127.0.0.1:8226 &> "$TEST_DIR/own.log" &
is_refused() {
	curl -s --noproxy '*' -H 'X-Forwarded-For: 192.0.2.1' 127.0.0.1:8226/rooms/sale > /dev/null
	grep -F 'cannot serve a visitor' "$TEST_DIR/own.log"
}
eventually is_refused
kill $!

begin_case 'the archive and the Debian package have the same binary, and the package does not install over a deployment'
for file in "$DIST"/ticketing-*-"$(uname -m)"-linux.tar.gz "$package"; do
	expect_exit 0 operate upgrade BINARY="$file"
	expect_output 'nothing to change'
done
upload_to 0 /tmp "$package"
expect_exit 1 on 0 'dpkg --install /tmp/ticketing_*.deb'
expect_output 'make deploy manages this host'

begin_case 'make rollback during a sale'
during_a_sale operate rollback
expect_deployed "$PREVIOUS_BINARY"
expect_exit 0 operate rollback
expect_output 'nothing to change'

begin_case 'make rollback is refused once a room has a draw'
expect_exit 0 operate upgrade
room set --opens-at 2099-01-01T00:00:00Z --draw
expect_exit 2 operate rollback
expect_output 'format version 3 is not supported'
expect_deployed "$BINARY"
