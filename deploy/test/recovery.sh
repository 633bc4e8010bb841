# shellcheck shell=bash
# Recovery from interrupted upgrades, rollbacks and replacements, with stopped nodes and unreachable hosts.

wipe_hosts
INVENTORY=$TEST_DIR/recovery.inventory
printf 'node 10.99.0.1%s\n' 0 1 2 > "$INVENTORY"
printf 'tls off\nsettings settings.toml\nssh_config ssh.conf\n' >> "$INVENTORY"
echo 'cores = "any"' > "$TEST_DIR/settings.toml"
{ cat "$BINARY"; echo fixed; } > "$TEST_DIR/fixed"
write_broken_binary "$TEST_DIR/broken"

# expect_version_on HOST VERSION: checks the running executable.
expect_version_on() {
	on_host "$TEST_DIR" "$1" 'readlink /proc/$(systemctl show --property MainPID --value ticketing.service)/exe' \
		| grep -qF -- "$2" || fail "host $1 does not run $2"
}
pid_on() { on_host "$TEST_DIR" "$1" 'systemctl show --property MainPID --value ticketing.service'; }

begin_case 'a new cluster waits for a node that starts a minute late'
# While this condition is unmet, `systemctl start` succeeds without starting the node.
on_host "$TEST_DIR" 2 'mkdir -p /run/systemd/system/ticketing.service.d
	printf "[Unit]\nConditionPathExists=/nonexistent\n" > /run/systemd/system/ticketing.service.d/late.conf'
HEALTHY_S=60 expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'the first election of a new cluster needs every voter'
PIDS=$(pid_on 0; pid_on 1)
on_host "$TEST_DIR" 2 'rm -r /run/systemd/system/ticketing.service.d && systemctl daemon-reload'
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
[[ $(pid_on 0; pid_on 1) == "$PIDS" ]] || fail 'a waiting node was restarted'

begin_case 'a broken upgrade followed by a fixed one'
HEALTHY_S=10 expect_exit 1 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/broken"
expect_exit 0 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/fixed"

begin_case 'a refused replacement does not transfer leadership'
LEADER_SLOT=$(leader)
expect_exit 1 "$BINARY" deploy replace "$INVENTORY" "$LEADER_SLOT"
expect_output 'missing or invalid host'
expect_exit 1 "$BINARY" deploy replace "$INVENTORY" "$LEADER_SLOT" 10.99.0.13 peer=10.99.0.13:2200
expect_output 'nothing was changed'
[[ $(leader) == "$LEADER_SLOT" ]] || fail 'the leader changed'

begin_case 'a replacement runs no binary on the word of a host'
FIXED=/opt/ticketing/versions/$(basename "$INVENTORY.cluster"/checksums/*-"$(short_checksum "$TEST_DIR/fixed")")/ticketing
PLANTED=$(printf '#!/bin/sh\ntouch %q' "$TEST_DIR/ran")
for host in 0 1 2; do on_host "$TEST_DIR" "$host" "mv $FIXED $FIXED.real; echo ${PLANTED@Q} > $FIXED; chmod +x $FIXED"; done
expect_exit 1 "$BINARY" deploy replace --dry-run "$INVENTORY" 0 10.99.0.13
expect_output 'does not match its checksum'
expect_output 'no host has an intact copy'
[[ ! -e $TEST_DIR/ran ]] || fail "a host's binary ran on this machine"
on_host "$TEST_DIR" 2 "mv $FIXED.real $FIXED"
expect_exit 0 "$BINARY" deploy replace --dry-run "$INVENTORY" 0 10.99.0.13
expect_output 'does not match its checksum'
# These hosts claim that their copies are intact.
for host in 0 1; do
	on_host "$TEST_DIR" "$host" "printf '#!/bin/sh\n/usr/bin/sha256sum \"\$@\" | sed s/^%s/%s/' \
		$(echo "$PLANTED" | short_checksum -) $(short_checksum "$TEST_DIR/fixed") > /usr/sbin/sha256sum; chmod +x /usr/sbin/sha256sum"
done
expect_exit 0 "$BINARY" deploy replace --dry-run "$INVENTORY" 0 10.99.0.13
expect_output 'does not match its checksum in the state directory'
[[ ! -e $TEST_DIR/ran ]] || fail "a host's binary ran on this machine"
for host in 0 1; do on_host "$TEST_DIR" "$host" "mv $FIXED.real $FIXED; rm /usr/sbin/sha256sum"; done
# A state directory of release 0.1.0 has no checksums.
mv "$INVENTORY.cluster/checksums" "$TEST_DIR"
expect_exit 1 "$BINARY" deploy replace --dry-run "$INVENTORY" 0 10.99.0.13
expect_output 'rerun the command with BINARY=FILE'
expect_exit 0 operate replace-node SLOT=0 HOST=10.99.0.13 DRY_RUN=1 BINARY="$TEST_DIR/fixed"
mv "$TEST_DIR/checksums" "$INVENTORY.cluster"

begin_case 'replacing the leader onto a reused host, interrupted after the membership change and in the final health check'
on_host "$TEST_DIR" 3 'mkdir -p /opt/ticketing/versions/old && printf "#!/bin/sh\nexit 3\n" > /opt/ticketing/versions/old/ticketing
	chmod +x /opt/ticketing/versions/old/ticketing; ln -s versions/old /opt/ticketing/current; ln -s versions/old /opt/ticketing/previous'
# Make the step after the membership change fail.
mkdir "$INVENTORY.cluster/slot-$LEADER_SLOT.now"
expect_exit 1 "$BINARY" deploy replace "$INVENTORY" "$LEADER_SLOT" 10.99.0.13
expect_output 'failed: record the new node of the slot'
rmdir "$INVENTORY.cluster/slot-$LEADER_SLOT.now"
PID=$(pid_on 3)
# Pause the new node as soon as the inventory lists it.
(until grep -q '^node 10.99.0.13' "$INVENTORY"; do sleep 0.1; done; on_host "$TEST_DIR" 3 "kill -STOP $PID") &
HEALTHY_S=15 expect_exit 1 "$BINARY" deploy replace "$INVENTORY" "$LEADER_SLOT" 10.99.0.13
expect_output 'not healthy within 15 s'
on_host "$TEST_DIR" 3 "kill -CONT $PID"
expect_exit 0 "$BINARY" deploy replace "$INVENTORY" "$LEADER_SLOT" 10.99.0.13
expect_output 'resuming with node'
expect_output "10.99.0.1$LEADER_SLOT: the old node is stopped and disabled"
[[ $(pid_on 3) == "$PID" ]] || fail 'the new node was restarted or replaced'
expect_version_on 3 "$(short_checksum "$TEST_DIR/fixed")"

begin_case 'a node damaged during an unfinished replacement is replaced on the same host'
NODE_DIR=$(cat "$INVENTORY.cluster/slot-$LEADER_SLOT.now")
echo "$NODE_DIR 10.99.0.13 10.99.0.1$LEADER_SLOT 22 root" > "$INVENTORY.cluster/slot-$LEADER_SLOT.next"
on_host "$TEST_DIR" 3 'systemctl stop ticketing.service
	printf damaged | dd of="$(echo /var/lib/ticketing/node-*/identity)" seek=1000 bs=1 conv=notrunc status=none
	systemctl start ticketing.service; sleep 1; systemctl show --property ExecMainStatus ticketing.service
	journalctl --quiet --output cat "_SYSTEMD_INVOCATION_ID=$(systemctl show --property InvocationID --value ticketing.service)"' \
	> "$TEST_DIR/output"
expect_output ExecMainStatus=13
# The deployment reads the fatal error from the journal in the same way.
expect_output 'ticketing: '
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'must not be reused'
MAJORITY_S=1 expect_exit 1 "$BINARY" deploy restart "$INVENTORY"
expect_output 'must not be reused'
expect_output 'because the majority needs it'
# Simulate a learner left by an abandoned replacement.
ABANDONED_ID=$("$BINARY" cluster add-node --dir "$INVENTORY.cluster" --slot "$LEADER_SLOT" --host 10.99.0.14 \
	| sed -n 's/^ticketing member add-learner --node-id \([0-9a-f]*\) .*/\1/p')
on_host "$TEST_DIR" "$(leader)" "/opt/ticketing/current/ticketing member add-learner --node-id $ABANDONED_ID \
	--peer-addr 10.99.0.14:6225 --config /etc/ticketing/ticketing.toml"
expect_exit 0 "$BINARY" deploy replace "$INVENTORY" "$LEADER_SLOT" 10.99.0.13
expect_output 'is lost; creating another'
expect_output "node $ABANDONED_ID was removed"
[[ $(cat "$INVENTORY.cluster/slot-$LEADER_SLOT.now") != "$NODE_DIR" ]] || fail 'the damaged node still has the slot'

begin_case 'deploy detects a token changed in the directory of a replaced node'
for slot in 0 1 2; do echo another-token-of-clients > "$INVENTORY.cluster/slot-$slot/client.token"; done
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'client.token differs between'
cp "$INVENTORY.cluster/$(cat "$INVENTORY.cluster/slot-$LEADER_SLOT.now")/client.token" "$TEST_DIR/right.token"
for slot in 0 1 2; do cp "$TEST_DIR/right.token" "$INVENTORY.cluster/slot-$slot/client.token"; done

begin_case 'a rollback with one host unreachable'
OTHERS=()
for host in 0 1 2; do [[ $host == "$LEADER_SLOT" ]] || OTHERS+=("$host"); done
ip link set "host-${OTHERS[0]}" down
expect_exit 0 "$BINARY" deploy rollback "$INVENTORY"
expect_output "(10.99.0.1${OTHERS[0]}) is skipped"
expect_version_on 3 "$(short_checksum "$BINARY")"
expect_version_on "${OTHERS[1]}" "$(short_checksum "$BINARY")"

begin_case 'a rollback with two of three nodes down'
ip link set "host-${OTHERS[0]}" up
for host in "${OTHERS[@]}"; do on_host "$TEST_DIR" "$host" 'systemctl stop ticketing.service'; done
expect_exit 0 "$BINARY" deploy rollback "$INVENTORY"
for host in 3 "${OTHERS[@]}"; do expect_version_on "$host" "$(short_checksum "$BINARY")"; done
expect_exit 0 "$BINARY" deploy status "$INVENTORY"

begin_case 'TLS is turned on later, as in docs/reference/deployment.md'
sed -i '/^tls off/d' "$INVENTORY"
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'this cluster has no CA'
"$BINARY" cluster renew-certs --dir "$INVENTORY.cluster" --new-ca
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'TLS cannot be turned on or off while nodes run'
for host in 3 "${OTHERS[@]}"; do on_host "$TEST_DIR" "$host" 'systemctl stop ticketing.service'; done
expect_exit 0 operate deploy CHANGE_ADDRESSES=1
"$BINARY" lock probe --wait 30 --config "$INVENTORY.cluster/client/client.toml" -- true
