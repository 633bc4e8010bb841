# shellcheck shell=bash
# What is tried, in order: each goes on from what the one before left.

cat > "$INVENTORY" <<END
node 10.99.0.10
node 10.99.0.11
node 10.99.0.12 user=deployer port=2222
settings settings.toml
ssh_config ssh.conf
END
# The defaults, so that pinning is tested inside the service's sandbox.
: > "$TEST_DIR/settings.toml"

begin_case 'a bad host is refused, and no host is touched'
state_of_hosts > "$TEST_DIR/before"
on_host "$TEST_DIR" 2 'systemd-run --quiet --unit=squatter /usr/sbin/sshd -D -f /etc/ssh/test.conf -o ListenAddress=10.99.0.12:6225'
sleep 0.5
expect_exit 1 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect_output 'slot 2 (10.99.0.12): another program listens on 10.99.0.12:6225'
expect_output 'nothing was changed on any host'
on_host "$TEST_DIR" 2 'systemctl stop squatter'
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'
[[ ! -e $INVENTORY.cluster ]] || fail 'a cluster was made'

begin_case 'a dry run changes nothing'
DRY_RUN=1 expect_exit 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'

begin_case 'deploy, cut short by a kill, and again'
timeout --signal KILL 12 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY" || true
expect_exit 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
on_host "$TEST_DIR" 0 'systemd-analyze verify ticketing.service && systemd-analyze security --no-pager ticketing.service | tail -n 1'

begin_case 'a second run changes nothing'
state_of_hosts > "$TEST_DIR/before"
expect_exit 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect_output 'nothing to change'
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'

begin_case 'the service is shut in, and io_uring works in there'
on_host "$TEST_DIR" 0 'cat /proc/$(systemctl show --property MainPID --value ticketing.service)/status' > "$TEST_DIR/process"
grep -qP '^Seccomp:\t2$' "$TEST_DIR/process" || fail 'its system calls are not filtered'
grep -qP '^CapBnd:\t0+$' "$TEST_DIR/process" || fail 'it has capabilities'
grep -qP '^Uid:\t[1-9]' "$TEST_DIR/process" || fail 'it runs as root'
grep -E '^(Uid|CapBnd|Seccomp|NoNewPrivs):' "$TEST_DIR/process"

begin_case 'a rolling restart under load'
under_load "$DEPLOY/roll.sh" restart "$INVENTORY"

begin_case 'an upgrade under load'
# Another binary that does the same.
{ cat "$BINARY"; echo next; } > "$TEST_DIR/next"
chmod +x "$TEST_DIR/next"
under_load "$DEPLOY/roll.sh" upgrade "$INVENTORY" "$TEST_DIR/next"
expect_version "$(short_checksum "$TEST_DIR/next")"
expect_exit 0 "$DEPLOY/roll.sh" upgrade "$INVENTORY" "$TEST_DIR/next"
expect_output 'nothing to change'


begin_case 'the way back, under load'
under_load "$DEPLOY/roll.sh" rollback "$INVENTORY"
expect_version "$(short_checksum "$BINARY")"
expect_exit 0 "$DEPLOY/roll.sh" rollback "$INVENTORY"
expect_output 'nothing to change'

begin_case 'a binary that does not serve stops the upgrade at its first node, and rollback mends it'
# It says what the good one says, and cannot serve.
printf '#!/bin/sh\n[ "$1" != --version ] || exec echo ticketing 9.9.9\nexit 3\n' > "$TEST_DIR/broken"
chmod +x "$TEST_DIR/broken"
HEALTHY_S=15 expect_exit 1 "$DEPLOY/roll.sh" upgrade "$INVENTORY" "$TEST_DIR/broken"
expect_output 'was restarted and not everything is well within 15 s'
[[ $(grep -c 'does not answer, binary 9.9.9' "$TEST_DIR/output") -eq 1 ]] || fail 'more than one node has the broken binary'
expect_exit 0 "$DEPLOY/roll.sh" rollback "$INVENTORY"
expect_version "$(short_checksum "$BINARY")"

begin_case 'a node is replaced by one on another host, under load, by a run that goes on from one that was killed'
expect_exit 1 "$DEPLOY/replace.sh" "$INVENTORY" 1 10.99.0.13 data=/tmp/ticketing
kill_on_output 'start the node with the machine' "$DEPLOY/replace.sh" "$INVENTORY" 1 10.99.0.13
under_load "$DEPLOY/replace.sh" "$INVENTORY" 1 10.99.0.13
grep -qx 'node 10.99.0.13' "$INVENTORY" || fail 'the inventory still has the old host'
on_host "$TEST_DIR" 1 '! systemctl is-active --quiet ticketing.service' || fail 'the old node still runs'
expect_exit 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect_output 'nothing to change'

begin_case 'a node whose data is lost: not made again, but replaced on the same host'
on_host "$TEST_DIR" 2 'systemctl stop ticketing.service && rm -r /var/lib/ticketing/node-*'
expect_exit 1 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect_output 'its data dir is gone, and must not be made again'
expect_exit 0 "$DEPLOY/replace.sh" "$INVENTORY" 2 10.99.0.12 user=deployer port=2222
expect_exit 0 "$DEPLOY/status.sh" "$INVENTORY"
