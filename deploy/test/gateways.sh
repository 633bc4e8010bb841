# shellcheck shell=bash
# Gateways through every operation: two with TLS for a shop, one of them beside a node, and one on loopback.

wipe_hosts
INVENTORY=$TEST_DIR/gateways.inventory
STATE=$INVENTORY.cluster
cat > "$INVENTORY" <<END
gateway host-0.test credential=shop listen=host-0.test:8225 rooms=host-0.test:8226
gateway host-4.test credential=shop prefix=shop/ user=deployer listen=0.0.0.0:8225 rooms=10.99.0.14:8226 template=page.html
gateway host-1.test credential=billing prefix=billing/ rooms=off drain-delay=0s
node host-0.test
node host-1.test
node host-2.test
settings gateways.toml
ssh_config ssh.conf
END
echo 'cores = "any"' > "$TEST_DIR/gateways.toml"
sed 's/<title>/&Branded /' "$DEPLOY/page.html" > "$TEST_DIR/page.html"

deploy() { expect_exit "$1" "$BINARY" deploy apply "$INVENTORY" "$BINARY" "${@:2}"; }
# request ADDRESSES PORT PATH CURL_ARG...: like a proxy, tries the next address if one refuses the connection.
request() { curl -sS --noproxy '*' --cacert "$STATE/ca.pem" --resolve "gateway.internal:$2:$1" "https://gateway.internal:$2$3" "${@:4}"; }
# acquire ADDRESSES KEY [TOKEN_FILE]: prints `granted`, or the error's code.
acquire() {
	request "$1" 8225 /v1/acquire --oauth2-bearer "$(< "${3:-$STATE/client-shop/bearer.token}")" \
		--json "{\"key\": \"$2-$(date +%s%N)\", \"lease_s\": 2, \"wait_s\": 10}" | jq -r 'if .token then "granted" else .code end'
}
BOTH=10.99.0.10,10.99.0.14
gateway_pids() { for host in 0 1 4; do on_host "$TEST_DIR" "$host" 'systemctl show --property MainPID ticketing-gateway | sed "s/^/$HOSTNAME /"'; done; }

# with_callers COMMAND...: no acquire fails while COMMAND runs.
with_callers() {
	local callers
	while :; do acquire "$BOTH" shop/load || true; sleep 0.3; done > "$TEST_DIR/calls" 2>&1 &
	callers=$!
	expect_exit 0 "$@"
	kill "$callers"
	[[ $(sort -u "$TEST_DIR/calls") == granted ]] || fail "calls failed: $(sort "$TEST_DIR/calls" | uniq -c)"
}

expect_gateway_version() {
	for host in 0 1 4; do
		on_host "$TEST_DIR" "$host" 'readlink /proc/$(systemctl show --property MainPID --value ticketing-gateway)/exe' \
			| grep -qF "$(short_checksum "$1")" || fail "the gateway on host $host does not run $1"
	done
	on_host "$TEST_DIR" 0 'sudo ticketing status'
}

# refused_edit SED ERROR [FLAG]
refused_edit() {
	sed -i.saved "$1" "$INVENTORY"
	deploy 1 "${@:3}"
	expect_output "$2"
	mv "$INVENTORY"{.saved,}
}

begin_case "a dry run plans the gateways, and the release's Makefile installs them with its own binary"
state_of_hosts > "$TEST_DIR/before"
expect_exit 0 operate deploy DRY_RUN=1
expect_output 'gateway host-4.test: would write /etc/ticketing-gateway/gateway.pem'
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'
[[ ! -e $STATE ]] || fail 'a cluster was created'
expect_exit 0 operate deploy
on_host "$TEST_DIR" 4 'sudo ticketing --version'

begin_case "a gateway serves only its credential's keys and rooms, and has no secret of a node"
on_host "$TEST_DIR" 2 'sudo ticketing room create shop/sale --rate 600/min && sudo ticketing room pause shop/sale'
for address in ${BOTH/,/ }; do
	[[ $(acquire "$address" shop/a) == granted && $(acquire "$address" billing/a) == forbidden &&
		$(acquire "$address" shop/a "$STATE/client-billing/bearer.token") == unauthorized ]] || fail "wrong access at $address"
	expect_exit 0 request "$address" 8226 /rooms/shop/sale -i -H 'X-Forwarded-For: 192.0.2.1' -H 'Accept: text/html' -o "$TEST_DIR/page"
	grep -qi '^ticketing-room: waiting' "$TEST_DIR/page" || fail "$(cat "$TEST_DIR/page")"
done
grep -q Branded "$TEST_DIR/page" || fail 'the template is not used'
on_host "$TEST_DIR" 4 'cat /etc/ticketing*/*' > "$TEST_DIR/installed"
! grep -Ff <(cat "$STATE"/slot-0/{client,peer,admin,read,credential-{shop,billing}}.token) "$TEST_DIR/installed" || fail 'it has other tokens'
! openssl verify -purpose sslclient -CAfile "$STATE"/{ca,gateway-host-4.test/gateway}.pem || fail 'its certificate could join the peers'
expect_exit 0 on_host "$TEST_DIR" 2 'sudo ticketing room create billing/sale --rate 600/min'
expect_output unserved
expect_output 'The credential gateway-shop allows shop/'
expect_scrapes 0 1 '' "$STATE"/{ca.pem,slot-0/read.token,client-shop/bearer.token}

begin_case 'neither a second run nor a mistake changes anything'
state_of_hosts > "$TEST_DIR/before"
deploy 0
expect_output 'nothing to change'
refused_edit 's|prefix=shop/|prefix=other/|' 'has the prefixes ["shop/"], not other/'
refused_edit '1s|=shop|=shpo|' 'there is no credential shpo'
refused_edit 's|delay=0s|delay=soon|' '--drain-delay'
refused_edit 's|=page.html|=ssh.conf|' 'polling'
refused_edit 's|0.0.0.0:8225|0.0.0.0:2222|' 'is in use by another process'
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'

begin_case 'a renewed certificate and a replaced node need no restart'
gateway_pids > "$TEST_DIR/pids"
"$BINARY" cluster renew-certs --dir "$STATE"
with_callers operate deploy
expect_output 'gateway host-4.test: write /etc/ticketing-gateway/gateway.pem'
with_callers operate replace-node SLOT=1 HOST=host-3.test
on_host "$TEST_DIR" 4 'grep host-3.test /etc/ticketing-gateway/client.toml'
deploy 0
expect_output 'nothing to change'
gateway_pids | diff "$TEST_DIR/pids" - || fail 'a gateway was restarted'

begin_case 'a killed rotation of the bearer token resumes'
mv "$STATE"/client-shop/bearer{,-previous}.token
kill_on_output 'ticketing-gateway.service' "$BINARY" deploy apply "$INVENTORY" "$BINARY"
deploy 0
for file in "$STATE"/client-shop/bearer{,-previous}.token; do
	[[ $(acquire 10.99.0.10 shop/a "$file") == granted ]] || fail "$file is refused"
done
mv "$STATE/client-shop/bearer-previous.token" "$TEST_DIR"
with_callers operate deploy
[[ $(acquire "$BOTH" shop/a "$TEST_DIR/bearer-previous.token") == unauthorized ]] || fail 'the old token still works'

begin_case 'an upgrade and a rollback fail no call'
{ cat "$BINARY"; echo next; } > "$TEST_DIR/next"
with_callers operate upgrade BINARY="$TEST_DIR/next"
expect_gateway_version "$TEST_DIR/next"
with_callers operate rollback
expect_gateway_version "$BINARY"

begin_case 'the status reports a stopped gateway, and a rolling restart starts with it'
gateway_pids > "$TEST_DIR/pids"
on_host "$TEST_DIR" 4 'systemctl stop ticketing-gateway'
expect_exit 1 "$BINARY" deploy status "$INVENTORY"
expect_output 'gateway host-4.test is not ready'
with_callers operate rolling-restart
! gateway_pids | grep -xFf "$TEST_DIR/pids" || fail 'a gateway was not restarted'
expect_exit 0 operate cluster-status

begin_case 'an unreachable gateway is skipped, and the last ready one keeps running'
ip route add unreachable 10.99.0.14
deploy 1
expect_output 'incomplete: skipped gateway host-4.test'
state_of_hosts > "$TEST_DIR/before"
refused_edit '1s/:8225/:8227/' 'no other gateway would serve its callers' --change-addresses
state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'
sed -i 2d "$INVENTORY"
deploy 0
expect_output 'the gateway on host-4.test is no longer in the inventory'
ip route del unreachable 10.99.0.14

begin_case 'a revocation reaches the nodes, with or without prefix=, and only the operator undoes it'
for name in shop billing; do
	cp -a "$STATE/client-$name" "$TEST_DIR/revoked-$name"
	lock_as "$name" "$name/a"
	"$BINARY" credential remove "$name" --dir "$STATE"
done
deploy 1
for name in shop billing; do
	expect_output "its credential $name was revoked"
	[[ ! -e $STATE/client-$name ]] || fail "$name was created again"
	! "$BINARY" lock "$name/a" --wait 5 --config "$TEST_DIR/revoked-$name/client.toml" -- true || fail "$name still works"
	"$BINARY" credential add "$name" --prefix "$name/" --dir "$STATE"
done
# A restarted gateway is checked at its new address.
sed -i '2s/$/ listen=127.0.0.1:8227/' "$INVENTORY"
deploy 0 --change-addresses
expect_output 'create client-shop/bearer.token'
[[ $(acquire 10.99.0.10 shop/a) == granted ]] || fail 'the new credential is refused'

begin_case "the guides lead to a protected shop, with a branded page, an HTTPS health check and metrics"
wipe_hosts
host() { on_host "$TEST_DIR" 2 "set -e; $1"; }
INVENTORY=$TEST_DIR/shop.inventory
cat > "$INVENTORY" <<END
$(guide_block deploying 'Add gateways' 1 | sed 's/10.0.0.4/host-2.test/; s/ listen=.*:8226//; q')
$(for slot in 0 1 2; do echo "node host-$slot.test admin=10.99.0.1$slot:7225"; done)
settings gateways.toml
ssh_config ssh.conf
END
operate deploy
host 'systemctl start nginx'
protect_shop 127.0.0.1
branded_page > "$TEST_DIR/page.html"
sed -i "1s|\$| $(guide_block gateway 'Set its flags' 2)|" "$INVENTORY"
operate deploy
expect_branded_page
expect_https_check "$ADD_SYSTEM_CA"
SCRAPER=2 expect_scrapes 3 1 "/lock-gateway/,\$ { $ON_LOOPBACK; }" "$INVENTORY.cluster"/{ca.pem,slot-0/read.token,client-shop/bearer.token}
