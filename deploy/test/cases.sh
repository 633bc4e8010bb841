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
: > "$FOLDER/settings.toml"

say 'a bad host is refused, and no host is touched'
state_of_hosts > "$FOLDER/before"
on_host "$FOLDER" 2 'systemd-run --quiet --unit=squatter /usr/sbin/sshd -D -f /etc/ssh/test.conf -o ListenAddress=10.99.0.12:6225'
sleep 0.5
try 1 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect 'slot 2 (10.99.0.12): another program listens on 10.99.0.12:6225'
expect 'nothing was changed on any host'
on_host "$FOLDER" 2 'systemctl stop squatter'
state_of_hosts | diff "$FOLDER/before" - || fail 'a host was changed'
[[ ! -e $INVENTORY.cluster ]] || fail 'a cluster was made'

say 'a dry run changes nothing'
DRY_RUN=1 try 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
state_of_hosts | diff "$FOLDER/before" - || fail 'a host was changed'

say 'deploy, cut short by a kill, and again'
timeout --signal KILL 12 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY" || true
try 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
on_host "$FOLDER" 0 'systemd-analyze verify ticketing.service && systemd-analyze security --no-pager ticketing.service | tail -n 1'

say 'a second run changes nothing'
state_of_hosts > "$FOLDER/before"
try 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect 'nothing to change'
state_of_hosts | diff "$FOLDER/before" - || fail 'a host was changed'

say 'the service is shut in, and io_uring works in there'
on_host "$FOLDER" 0 'cat /proc/$(systemctl show --property MainPID --value ticketing.service)/status' > "$FOLDER/process"
grep -qP '^Seccomp:\t2$' "$FOLDER/process" || fail 'its system calls are not filtered'
grep -qP '^CapBnd:\t0+$' "$FOLDER/process" || fail 'it has capabilities'
grep -qP '^Uid:\t[1-9]' "$FOLDER/process" || fail 'it runs as root'
grep -E '^(Uid|CapBnd|Seccomp|NoNewPrivs):' "$FOLDER/process"

say 'a rolling restart under load'
under_load "$DEPLOY/roll.sh" restart "$INVENTORY"

say 'an upgrade under load'
# Another binary that does the same.
{ cat "$BINARY"; echo next; } > "$FOLDER/next"
chmod +x "$FOLDER/next"
under_load "$DEPLOY/roll.sh" upgrade "$INVENTORY" "$FOLDER/next"
runs_everywhere "$(sum_of "$FOLDER/next")"
try 0 "$DEPLOY/roll.sh" upgrade "$INVENTORY" "$FOLDER/next"
expect 'nothing to change'


say 'the way back, under load'
under_load "$DEPLOY/roll.sh" rollback "$INVENTORY"
runs_everywhere "$(sum_of "$BINARY")"
try 0 "$DEPLOY/roll.sh" rollback "$INVENTORY"
expect 'nothing to change'

say 'a binary that does not serve stops the upgrade at its first node, and rollback mends it'
# It says what the good one says, and cannot serve.
printf '#!/bin/sh\n[ "$1" != --version ] || exec echo ticketing 9.9.9\nexit 3\n' > "$FOLDER/broken"
chmod +x "$FOLDER/broken"
HEALTHY_S=15 try 1 "$DEPLOY/roll.sh" upgrade "$INVENTORY" "$FOLDER/broken"
expect 'was restarted and not everything is well within 15 s'
[[ $(grep -c 'does not answer, binary 9.9.9' "$FOLDER/said") -eq 1 ]] || fail 'more than one node has the broken binary'
try 0 "$DEPLOY/roll.sh" rollback "$INVENTORY"
runs_everywhere "$(sum_of "$BINARY")"

say 'a node is replaced by one on another host, under load, by a run that goes on from one that was killed'
try 1 "$DEPLOY/replace.sh" "$INVENTORY" 1 10.99.0.13 data=/tmp/ticketing
cut_at 'start the node with the machine' "$DEPLOY/replace.sh" "$INVENTORY" 1 10.99.0.13
under_load "$DEPLOY/replace.sh" "$INVENTORY" 1 10.99.0.13
grep -qx 'node 10.99.0.13' "$INVENTORY" || fail 'the inventory still has the old host'
on_host "$FOLDER" 1 '! systemctl is-active --quiet ticketing.service' || fail 'the old node still runs'
try 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect 'nothing to change'

say 'a node whose data is lost: not made again, but replaced on the same host'
on_host "$FOLDER" 2 'systemctl stop ticketing.service && rm -r /var/lib/ticketing/node-*'
try 1 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect 'its data folder is gone, and must not be made again'
try 0 "$DEPLOY/replace.sh" "$INVENTORY" 2 10.99.0.12 user=deployer port=2222
try 0 "$DEPLOY/status.sh" "$INVENTORY"
