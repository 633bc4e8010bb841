# shellcheck shell=bash
# Upgrades, rollbacks and deployments that would break the cluster or its callers. Each is refused before any change,
# and the way that it names works.

printf 'node 10.99.0.1%s\n' 0 1 2 > "$INVENTORY"
printf '%s\n' 'gateway 10.99.0.10 credential=shop prefix=shop/' 'ssh_config ssh.conf' >> "$INVENTORY"

# refused ERROR TARGET VARIABLE=VALUE...
refused() {
	state_of_hosts > "$TEST_DIR/before"
	expect_exit 2 operate "${@:2}"
	expect_output "$1"
	expect_output 'nothing was changed'
	state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'
}

stop_all() { for host in 0 1 2; do on_host "$TEST_DIR" "$host" 'systemctl stop ticketing'; done; }

# gateway_is_ready URL
gateway_is_ready() { on_host "$TEST_DIR" 0 "curl -sSfk --noproxy '*' $1/readyz"; }

expect_exit 0 operate deploy
on_host "$TEST_DIR" 0 'ticketing room create shop/sale --rate 600/min'

begin_case 'a binary with another peer protocol or data format is refused'
write_broken_binary "$TEST_DIR/other" '.peer_protocol = {oldest: 98, newest: 99}'
refused 'it supports versions 98 to 99 of the peer protocol' upgrade BINARY="$TEST_DIR/other"
refused 'systemctl stop ticketing on every host' upgrade BINARY="$TEST_DIR/other" DRY_RUN=1
write_broken_binary "$TEST_DIR/other" '.stored.segment = {oldest: 99, newest: 99}'
refused 'it supports version 99 of the segment format' upgrade BINARY="$TEST_DIR/other"

begin_case 'no outage is advised for a binary that would not start after it'
# An optimized build compares a name in pieces of eight bytes.
LC_ALL=C sed 's/peer_protocol/peer_protocoI/g; s/admin_tl/admin_tz/g' "$BINARY" > "$TEST_DIR/unfit"
refused 'would not start again' upgrade BINARY="$TEST_DIR/unfit"
! grep -q outage "$TEST_DIR/output" || fail 'it advised an outage'

begin_case 'a binary of unknown formats is installed and rolled back only while all nodes are stopped'
# It works, but its report lacks a required field.
LC_ALL=C sed s/peer_protocol/peer_protocoI/g "$BINARY" > "$TEST_DIR/unknown"
refused 'does not report its formats' upgrade BINARY="$TEST_DIR/unknown"
stop_all
expect_exit 0 operate upgrade BINARY="$TEST_DIR/unknown"
expect_version "$(short_checksum "$TEST_DIR/unknown")"
refused 'does not report its formats' rollback
stop_all
expect_exit 0 operate rollback
expect_version "$(short_checksum "$BINARY")"
on_host "$TEST_DIR" 0 'ticketing room status shop/sale'

begin_case "a gateway's scheme changes only with consent"
on_host "$TEST_DIR" 0 "sed -i 's/ --tls-cert.*//' /etc/systemd/system/ticketing-gateway.service
	systemctl daemon-reload; systemctl restart ticketing-gateway"
eventually gateway_is_ready http://127.0.0.1:8225
change='listen= would change from http://127.0.0.1:8225 to https://127.0.0.1:8225'
refused "$change" deploy
CHANGE_ADDRESSES=1 refused "$change" deploy
refused 'CHANGE_ADDRESSES=0 is invalid' deploy CHANGE_ADDRESSES=0
gateway_is_ready http://127.0.0.1:8225 || fail 'the callers were cut off'
expect_exit 0 operate deploy CHANGE_ADDRESSES=1
expect_output "$change"
gateway_is_ready https://127.0.0.1:8225 || fail 'the gateway does not serve HTTPS'

begin_case "a stopped gateway's address needs consent too"
on_host "$TEST_DIR" 0 'systemctl stop ticketing-gateway'
sed -i 's/^gateway.*/& listen=127.0.0.1:8300/' "$INVENTORY"
refused 'to https://127.0.0.1:8300' deploy
