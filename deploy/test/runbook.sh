# shellcheck shell=bash
# The procedures of the runbook and the maintenance guide, and the ways out of the deployment's refusals.

wipe_hosts
INVENTORY=$TEST_DIR/runbook.inventory
STATE=$INVENTORY.cluster
for host in 0 1 2 3 4; do echo "node 10.99.0.1$host admin=10.99.0.1$host:7225"; done > "$INVENTORY"
printf 'settings settings.toml\nssh_config ssh.conf\n' >> "$INVENTORY"
printf 'cores = "any"\nshards = 1\n' > "$TEST_DIR/settings.toml"

deploy() { expect_exit "$1" "$BINARY" deploy apply "$INVENTORY" "$BINARY"; }
replace() { expect_exit "$1" "$BINARY" deploy replace "$INVENTORY" "$2" "10.99.0.1$2" "admin=10.99.0.1$2:7225"; }
lose_disk() { on_host "$TEST_DIR" "$1" 'systemctl kill --signal KILL ticketing; systemctl stop ticketing; rm -r /var/lib/ticketing/*; systemctl start ticketing'; }
lead() { on_host "$TEST_DIR" "$1" "for try in 1 2 3; do sudo ticketing transfer-leader --to $1 && exit; done; exit 1"; }
# token_with DIR: takes a lock with a client directory, and prints its fencing token.
token_with() { "$BINARY" lock shop/seat --wait 10 --config "$1/client.toml" -- printenv TICKETING_TOKEN; }

# Follows docs/guide/maintenance.md#move-to-a-new-cluster, onto hosts 0 to 2. No lease here needs the 250 s.
move_to_new_cluster() {
	local host old=$STATE
	for host in 0 1 2 3 4; do on_host "$TEST_DIR" "$host" 'systemctl disable --now ticketing'; done
	for host in 0 1 2; do on_host "$TEST_DIR" "$host" "mv /etc/ticketing /etc/before-$1"; done
	{ head -n 3 "$INVENTORY"; tail -n 2 "$INVENTORY"; } > "$TEST_DIR/$1"
	INVENTORY=$TEST_DIR/$1 STATE=$TEST_DIR/$1.cluster
	deploy 0
	! grep 'make upgrade' "$TEST_DIR/output" || fail "the old cluster's binary is still in use"
	"$BINARY" credential import "$old/slot-0/credentials.toml" --dir "$STATE"
	deploy 0
	(($(token_with "$STATE/client-shop") > LAST_TOKEN)) || fail 'the fencing tokens went backwards'
	! token_with "$old/client-shop" || fail 'a client of the old cluster got a lock from the new one'
	[[ ! -e $STATE/client-leaked ]] || fail 'a revoked credential came back'
	expect_scrapes 3 0 '/lock-gateway/,$d' "$INVENTORY.cluster"/slot-0/{ca.pem,read.token}
}

begin_case 'a node whose disk is late starts by itself'
deploy 0
on_host "$TEST_DIR" 0 'systemctl stop ticketing; mkdir /srv/disk; mount --bind /var/lib/ticketing /srv/disk; umount /var/lib/ticketing'
expect_data_missing 0 'mount its disk'
on_host "$TEST_DIR" 0 'chmod 0 /var/lib/ticketing'
expect_data_missing 0 'Permission denied'
on_host "$TEST_DIR" 0 'mount --bind /srv/disk /var/lib/ticketing
	until sudo ticketing status; do sleep 1; done'

begin_case 'five nodes with two lost disks still take a revocation'
for name in shop leaked; do "$BINARY" credential add "$name" --prefix shop/ --dir "$STATE"; done
deploy 0
cp -a "$STATE/client-leaked" "$TEST_DIR/leaked"
token_with "$TEST_DIR/leaked"
for host in 0 3; do lose_disk "$host"; done
"$BINARY" credential remove leaked --dir "$STATE"
deploy 1
expect_output 'incomplete: skipped slot 0, slot 3'
! token_with "$TEST_DIR/leaked" || fail 'a revoked credential still works'

begin_case 'a node that the majority needs is not replaced'
MAJORITY_S=1 replace 1 1
expect_output 'no majority would be left without slot 1'

begin_case 'both are replaced, one while the other host is down, after a rotation that was not deployed'
ip link set host-3 down
openssl rand -hex 32 | tee "$STATE"/slot-*/peer.token > /dev/null
replace 0 0
expect_output 'next, replace slot 3'
ip link set host-3 up
replace 0 3
for host in 0 3; do
	lead "$host"
	lock_as shop shop/seat
	! token_with "$TEST_DIR/leaked" || fail "slot $host accepts a revoked credential"
done
deploy 0
expect_output 'nothing to change'

begin_case 'an upgrade proceeds although the leader is unreachable over ssh'
{ cat "$BINARY"; echo next; } > "$TEST_DIR/next"
chmod +x "$TEST_DIR/next"
ip route add unreachable 10.99.0.13
expect_exit 1 "$BINARY" deploy upgrade "$INVENTORY" "$TEST_DIR/next"
expect_output 'incomplete: skipped slot 3'
ip route del unreachable 10.99.0.13
expect_version "$(short_checksum "$TEST_DIR/next")"

begin_case 'five nodes become three only by a move to a new cluster'
sed 4,5d "$INVENTORY" > "$TEST_DIR/shrunk"
echo "state $STATE" >> "$TEST_DIR/shrunk"
expect_exit 1 "$BINARY" deploy apply "$TEST_DIR/shrunk" "$BINARY"
expect_output 'cannot change its size'
LAST_TOKEN=$(token_with "$STATE/client-shop")
move_to_new_cluster three

begin_case "the directory of another cluster's node is not deployed"
mv "$STATE/slot-1" "$TEST_DIR/own"
cp -a "$TEST_DIR/runbook.inventory.cluster/slot-1" "$STATE"
deploy 1
expect_output 'belongs to another cluster'
rm -r "$STATE/slot-1"
mv "$TEST_DIR/own" "$STATE/slot-1"

begin_case 'no node is restarted with a config that its binary rejects'
on_host "$TEST_DIR" 1 "sed -i '2i unknown = 1' /etc/ticketing/ticketing.toml"
HEALTHY_S=5 expect_exit 1 "$BINARY" deploy restart "$INVENTORY"
expect_output 'would not start again'

begin_case 'the CA has expired, and one node has been restarted since'
openssl x509 -in "$STATE/ca.pem" -key "$STATE/ca.key" -days -1 -out "$TEST_DIR/expired.pem"
tee "$STATE"/{.,slot-*,client*}/ca.pem < "$TEST_DIR/expired.pem" > /dev/null
for host in 0 1 2; do ssh -F "$TEST_DIR/ssh.conf" "root@10.99.0.1$host" 'cat > /etc/ticketing/ca.pem' < "$TEST_DIR/expired.pem"; done
on_host "$TEST_DIR" 2 'systemctl restart ticketing'
expect_exit 1 "$BINARY" cluster renew-certs --dir "$STATE"
expect_output 'the CA has expired'
"$BINARY" cluster renew-certs --dir "$STATE" --new-ca
deploy 0
lock_as shop shop/seat
expect_scrapes 3 0 '/lock-gateway/,$d' "$INVENTORY.cluster"/slot-0/{ca.pem,read.token}

begin_case 'a CA is replaced before it expires'
"$BINARY" cluster renew-certs --dir "$STATE" --new-ca
deploy 0
"$BINARY" cluster renew-certs --dir "$STATE"
deploy 0
sed -i '1,/END CERTIFICATE/!d' "$STATE"/{.,slot-*,client*}/ca.pem
deploy 0
expect_output 'write /etc/ticketing/ca.pem'
lock_as shop shop/seat

begin_case 'a majority of the disks is lost'
LAST_TOKEN=$(token_with "$STATE/client-shop")
for host in 0 1; do lose_disk "$host"; done
deploy 1
expect_output 'the-majority-is-down'
MAJORITY_S=1 replace 1 0
expect_output 'the-majority-is-down'
move_to_new_cluster recovered
