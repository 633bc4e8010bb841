# shellcheck shell=bash
# The life cycle of a three-node cluster with host names and TLS. Each case builds on the state left by the previous one.

cat > "$INVENTORY" <<END
node host-0.test admin=10.99.0.10:7225 user=root
node host-1.test admin=10.99.0.11:7225
node host-2.test admin=10.99.0.12:7225 client=locks-2.test:5225 user=deployer port=2222
settings settings.toml
ssh_config ssh.conf
END
# Use the default settings, so that CPU pinning is tested inside the service's sandbox.
: > "$TEST_DIR/settings.toml"

begin_case 'a failed preflight check leaves all hosts unchanged'
state_of_hosts > "$TEST_DIR/before"
start_other_sshd "$TEST_DIR" 2 6225
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'slot 2 (host-2.test): the peer address host-2.test:6225 is in use by another process'
expect_output 'nothing was changed on any host'
on_host "$TEST_DIR" 2 'systemctl stop sshd-6225'
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'
[[ ! -e $INVENTORY.cluster ]] || fail 'a cluster was created'

begin_case 'a dry run changes nothing'
expect_exit 0 operate deploy BINARY="$BINARY" DRY_RUN=1
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'

begin_case 'a killed deployment resumes'
for step in 'upload the data directory' 'put the data directory in place'; do
	kill_on_output "$step" "$BINARY" deploy apply "$INVENTORY" "$BINARY"
done
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
on_host "$TEST_DIR" 0 'systemd-analyze verify ticketing.service && systemd-analyze security --no-pager ticketing.service | tail -n 1'

begin_case 'a second run changes nothing'
state_of_hosts > "$TEST_DIR/before"
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'nothing to change'
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'

begin_case 'the service runs in its sandbox'
on_host "$TEST_DIR" 0 'cat /proc/$(systemctl show --property MainPID --value ticketing.service)/status' > "$TEST_DIR/process"
grep -qP '^Seccomp:\t2$' "$TEST_DIR/process" || fail 'system calls are not filtered'
grep -qP '^CapBnd:\t0+$' "$TEST_DIR/process" || fail 'the server has capabilities'
grep -qP '^Uid:\t[1-9]' "$TEST_DIR/process" || fail 'the server runs as root'
grep -E '^(Uid|CapBnd|Seccomp|NoNewPrivs):' "$TEST_DIR/process"

begin_case 'client.toml works as written, and certificates are renewed under load'
"$BINARY" lock probe --config "$INVENTORY.cluster/client/client.toml" -- true
"$BINARY" cluster renew-certs --dir "$INVENTORY.cluster"
under_load "$BINARY" deploy apply "$INVENTORY" "$BINARY"
openssl s_client -connect locks-2.test:5225 -verify_hostname locks-2.test -x509_strict -verify_return_error \
	-CAfile "$INVENTORY.cluster/ca.pem" < /dev/null > "$TEST_DIR/output"
openssl x509 < "$TEST_DIR/output" | diff - "$INVENTORY.cluster/slot-2/node.pem" || fail 'the old certificate is still in use'

begin_case 'two credentials are added without a restart, and each may use only its own keys'
for name in shop billing; do "$BINARY" credential add "$name" --prefix "$name/" --dir "$INVENTORY.cluster"; done
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
! grep -q 'make rolling-restart' "$TEST_DIR/output" || fail 'a restart was requested'
lock_as shop shop/seat
lock_as billing billing/invoice
! lock_as shop billing/invoice || fail "a credential locked another's key"

begin_case 'Prometheus scrapes over TLS with the documented config and the read-only token'
expect_scrapes 3 0 '/lock-gateway/,$d' "$INVENTORY.cluster"/slot-0/{ca.pem,read.token}
expect_exit 1 "$BINARY" status --admin 10.99.0.10:7225
expect_output 'this address requires TLS'
TICKETING_READ_TOKEN=$(< "$INVENTORY.cluster/slot-0/read.token") expect_exit 1 "$BINARY" drain --admin 10.99.0.10:7225
expect_output 'the token is read-only'

begin_case 'admin commands work on every host'
for host in 0 1 2; do
	on_host "$TEST_DIR" "$host" "sudo ticketing transfer-leader --to $host"
done

begin_case 'a rolling restart under load'
under_load operate rolling-restart

begin_case 'a broken binary stops the upgrade at the first node, and a rollback recovers'
write_broken_binary "$TEST_DIR/broken"
HEALTHY_S=15 expect_exit 1 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/broken"
expect_output 'was restarted, but was not healthy within 15 s'
[[ $(grep -c 'not responding, binary 9.9.9' "$TEST_DIR/output") -eq 1 ]] || fail 'more than one node has the broken binary'
expect_exit 0 "$BINARY" deploy rollback "$INVENTORY"
expect_version "$(short_checksum "$BINARY")"

begin_case "the runbook's manual rollback recovers too"
HEALTHY_S=5 expect_exit 1 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/broken"
broken_slot=$(sed -n 's/^slot \([0-9]\) .*not responding, binary 9.9.9.*/\1/p' "$TEST_DIR/output")
on_host "$TEST_DIR" "$broken_slot" "$(grep -A 1 '^ln -sfn' "$DOCS/guide/runbook.md")"
until operate cluster-status; do sleep 1; done
expect_version "$(short_checksum "$BINARY")"

begin_case 'a killed replacement onto another host resumes under load'
expect_exit 1 "$BINARY" deploy replace "$INVENTORY" 1 host-3.test data=/tmp/ticketing
kill_on_output 'enable the service' "$BINARY" deploy replace "$INVENTORY" 1 host-3.test
under_load "$BINARY" deploy replace "$INVENTORY" 1 host-3.test
grep -qx 'node host-3.test admin=host-3.test:7225' "$INVENTORY" || fail 'the inventory still has the old host'
on_host "$TEST_DIR" 1 '! systemctl is-active --quiet ticketing.service' || fail 'the old node still runs'
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'nothing to change'

begin_case 'a node that lost its data is refused by deploy and replaced on the same host'
on_host "$TEST_DIR" 2 'systemctl stop ticketing.service && rm -r /var/lib/ticketing/node-*'
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'the data directory is missing and must not be recreated'
expect_exit 0 operate replace-node SLOT=2 HOST='host-2.test user=deployer port=2222'
expect_exit 0 operate cluster-status

begin_case 'a replacement node knows the credentials, and one of them is revoked'
on_host "$TEST_DIR" 3 'sudo ticketing transfer-leader --to 1'
lock_as billing billing/invoice
cp -a "$INVENTORY.cluster/client-billing" "$TEST_DIR/billing"
"$BINARY" credential remove billing --dir "$INVENTORY.cluster"
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'remove /etc/ticketing/credential-billing.token'
lock_as shop shop/seat
! "$BINARY" lock billing/invoice --config "$TEST_DIR/billing/client.toml" -- true || fail 'a revoked credential still works'
