# shellcheck shell=bash
# Five nodes that know each other by IPv6 addresses, with TLS to clients and between nodes; and a change of tokens.

# certify SLOT: a certificate for its address, signed by the authority, into its folder on this machine.
certify() {
	local to=$INVENTORY.cluster/slot-$1
	openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj "/CN=node-$1" -keyout "$to/node.key" \
		-out "$FOLDER/request" 2> /dev/null
	openssl x509 -req -in "$FOLDER/request" -CA "$FOLDER/authority.pem" -CAkey "$FOLDER/authority.key" -days 2 \
		-extfile <(echo "subjectAltName=IP:fd99::1$1") -out "$to/node.pem" 2> /dev/null
	cp "$FOLDER/authority.pem" "$to/"
}

pids() {
	local host
	for host in 0 1 2 3 4; do on_host "$FOLDER" "$host" 'systemctl show --property MainPID --value ticketing.service'; done
}

# lets_in TOKEN_FILE: whether a client with that token gets a lock.
lets_in() {
	"$BINARY" lock try --wait 10 --connect "$LOAD_TO" --tls-ca "$FOLDER/authority.pem" --token-file "$1" \
		--identity "$("$BINARY" cluster fingerprint --dir "$INVENTORY.cluster")" -- true
}

# As docs/guide/deploying.md has it: both tokens let in on all nodes before the old ones go.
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
	"$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
	lets_in "$FOLDER/old.token"
	lets_in "$INVENTORY.cluster/slot-0/client.token"
	rm "$INVENTORY.cluster"/slot-*/*-previous.token
	"$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
}

# As docs/guide/runbook.md has it for tokens that others have got hold of: the old ones go at once.
replace_tokens() {
	local kind slot token
	for kind in admin peer; do
		token=$(openssl rand -hex 32)
		for slot in 0 1 2 3 4; do echo "$token" > "$INVENTORY.cluster/slot-$slot/$kind.token"; done
	done
}

# all_read TIMES: the last command had each node read its tokens again so often, and asked for no start.
all_read() {
	[[ $(grep -c 'have the node read its tokens' "$FOLDER/said") -eq $((5 * $1)) ]] || fail 'not all nodes read their tokens'
	! grep -q 'make rolling-restart' "$FOLDER/said" || fail 'a start was asked for'
}

say 'five nodes, by IPv6, with TLS: deploy stops where certificates are missing, and goes on when they are there'
wipe_hosts
INVENTORY=$FOLDER/five.inventory
printf 'node fd99::1%s\n' 0 1 2 3 4 > "$INVENTORY"
printf 'settings five.toml\nssh_config ssh.conf\n' >> "$INVENTORY"
cat > "$FOLDER/five.toml" <<END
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
try 1 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
expect 'node.pem'
expect 'no node was changed'
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=authority -days 2 \
	-keyout "$FOLDER/authority.key" -out "$FOLDER/authority.pem" 2> /dev/null
for slot in 0 1 2 3 4; do certify "$slot"; done
try 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
[[ $(grep -cE '\): (leads|follows),' "$FOLDER/said") -eq 5 ]] || fail 'not all five serve'

say 'tokens are changed under load, and nothing is started anew'
LOAD_TO=$(printf '[fd99::1%s]:5225,' 0 1 2 3 4)
LOAD_TO=${LOAD_TO%,}
LOAD_MORE=(--tls-ca "$FOLDER/authority.pem")
cp -p "$INVENTORY.cluster/slot-0/client.token" "$FOLDER/old.token"
pids > "$FOLDER/before"
under_load change_tokens
all_read 2
pids | diff "$FOLDER/before" - || fail 'a node was started anew'
lets_in "$INVENTORY.cluster/slot-0/client.token" || fail 'the new token does not let in'
! lets_in "$FOLDER/old.token" || fail 'the old token still lets in'
on_host "$FOLDER" 0 'ls /etc/ticketing' > "$FOLDER/left"
! grep -E 'previous|due' "$FOLDER/left" || fail 'something of the change is still on a host'

say 'tokens that others know are changed at once, and all connections made anew with them'
replace_tokens
try 0 "$DEPLOY/deploy.sh" "$INVENTORY" "$BINARY"
all_read 1
try 0 "$DEPLOY/roll.sh" restart "$INVENTORY"
