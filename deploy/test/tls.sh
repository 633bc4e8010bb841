# shellcheck shell=bash
# Five nodes on IPv6 with client and peer TLS, and token rotation.

# issue_certificate SLOT: writes a CA-signed certificate for the slot's address to the state directory.
issue_certificate() {
	local dest=$INVENTORY.cluster/slot-$1
	openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj "/CN=node-$1" -keyout "$dest/node.key" \
		-out "$TEST_DIR/request" 2> /dev/null
	openssl x509 -req -in "$TEST_DIR/request" -CA "$TEST_DIR/authority.pem" -CAkey "$TEST_DIR/authority.key" -days 2 \
		-extfile <(echo "subjectAltName=IP:fd99::1$1") -out "$dest/node.pem" 2> /dev/null
	cp "$TEST_DIR/authority.pem" "$dest/"
}

pids() {
	local host
	for host in 0 1 2 3 4; do on_host "$TEST_DIR" "$host" 'systemctl show --property MainPID --value ticketing.service'; done
}

# accepts_token TOKEN_FILE: whether a client with that token gets a lock.
accepts_token() {
	"$BINARY" lock probe --wait 10 --connect "$LOAD_ADDRESSES" --tls-ca "$TEST_DIR/authority.pem" --token-file "$1" \
		--identity "$("$BINARY" cluster fingerprint --dir "$INVENTORY.cluster")" -- true
}

# Follows docs/guide/runbook.md: all nodes accept both tokens before the old one is removed.
change_tokens() {
	local slot kind new_client new_peer
	new_client=$(openssl rand -hex 32) new_peer=$(openssl rand -hex 32)
	for slot in 0 1 2 3 4; do
		for kind in client peer; do
			mv "$INVENTORY.cluster/slot-$slot/$kind.token" "$INVENTORY.cluster/slot-$slot/$kind-previous.token"
		done
		(umask 077; echo "$new_client" > "$INVENTORY.cluster/slot-$slot/client.token"
			echo "$new_peer" > "$INVENTORY.cluster/slot-$slot/peer.token")
	done
	"$BINARY" deploy apply "$INVENTORY" "$BINARY"
	accepts_token "$TEST_DIR/old.token"
	accepts_token "$INVENTORY.cluster/client/client.token"
	rm "$INVENTORY.cluster"/slot-*/peer-previous.token
	"$BINARY" deploy apply "$INVENTORY" "$BINARY"
}

# Follows docs/guide/runbook.md for leaked tokens: the old ones are revoked immediately.
replace_tokens() {
	local kind slot token
	for kind in admin peer; do
		token=$(openssl rand -hex 32)
		for slot in 0 1 2 3 4; do echo "$token" > "$INVENTORY.cluster/slot-$slot/$kind.token"; done
	done
}

# expect_reloads COUNT: the last command reloaded each node COUNT times and requested no restart.
expect_reloads() {
	[[ $(grep -c 'reload tokens and certificates' "$TEST_DIR/output") -eq $((5 * $1)) ]] || fail 'not all nodes reloaded their tokens'
	! grep -q 'make rolling-restart' "$TEST_DIR/output" || fail 'a restart was requested'
}

begin_case 'deploy stops on missing certificates and resumes once they exist'
wipe_hosts
INVENTORY=$TEST_DIR/five.inventory
printf 'node fd99::1%s\n' 0 1 2 3 4 > "$INVENTORY"
printf 'settings five.toml\nssh_config ssh.conf\n' >> "$INVENTORY"
cat > "$TEST_DIR/five.toml" <<END
cores = "any"
[tls]
certificate_file = "node.pem"
key_file = "node.key"
[peers.tls]
certificate_file = "node.pem"
key_file = "node.key"
authority_file = "authority.pem"
mutual = true
END
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_output 'node.pem'
expect_output 'no node was changed'
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=authority -days 2 \
	-keyout "$TEST_DIR/authority.key" -out "$TEST_DIR/authority.pem" 2> /dev/null
for slot in 0 1 2 3 4; do issue_certificate "$slot"; done
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
[[ $(grep -cE '\): (leader|follower),' "$TEST_DIR/output") -eq 5 ]] || fail 'not all five nodes are serving'

begin_case 'tokens are rotated under load without a restart'
LOAD_ADDRESSES=$(printf '[fd99::1%s]:5225,' 0 1 2 3 4)
LOAD_ADDRESSES=${LOAD_ADDRESSES%,}
LOAD_ARGS=(--tls-ca "$TEST_DIR/authority.pem")
cp -p "$INVENTORY.cluster/slot-0/client.token" "$TEST_DIR/old.token"
pids > "$TEST_DIR/before"
under_load change_tokens
expect_reloads 2
# The load used the old client token, whose removal closes its connections.
rm "$INVENTORY.cluster"/slot-*/client-previous.token
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
pids | diff "$TEST_DIR/before" - || fail 'a node was restarted'
accepts_token "$INVENTORY.cluster/client/client.token" || fail 'the new token is rejected'
! accepts_token "$TEST_DIR/old.token" || fail 'the old token is still accepted'
on_host "$TEST_DIR" 0 'ls /etc/ticketing' > "$TEST_DIR/left"
! grep -E 'previous|due' "$TEST_DIR/left" || fail 'the rotation left files on a host'

begin_case 'leaked tokens are replaced immediately, and the nodes reconnect with the new ones'
replace_tokens
expect_exit 0 "$BINARY" deploy apply "$INVENTORY" "$BINARY"
expect_reloads 1
expect_exit 0 "$BINARY" deploy restart "$INVENTORY"
