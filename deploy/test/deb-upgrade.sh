# shellcheck shell=bash
# The previous release's Debian package is upgraded to the one in DIST, and back: in a cluster, and on a single node.

# shellcheck source=upgrades/sale.sh
source "$TESTS/upgrades/sale.sh"
# The installation follows the guide of its time.
NEW_DOCS=$DOCS DOCS=$PREVIOUS_RELEASE/share/doc/ticketing/docs
STATE=$INVENTORY.cluster
GATEWAY_HOSTS=(0 1)

# install_package HOST previous|new
install_package() {
	on "$1" "DEBIAN_FRONTEND=noninteractive apt-get install -qq --allow-downgrades /tmp/$2/ticketing_*.deb > apt.log 2>&1 ||
		{ cat apt.log; exit 1; }"
}
upload_packages() {
	upload_to "$1" /tmp/previous "$PREVIOUS"/dist/ticketing_*.deb
	upload_to "$1" /tmp/new "$DIST"/ticketing_*_"$(dpkg --print-architecture)".deb
}

cluster_steps() { guide_block installing 'Form a cluster' "$1" | sed 's/node-\([0-2]\)/host-\1.test/g'; }
# bring HOST DIR: copies a subdirectory of the cluster's directory.
bring() { tar -cS -C "$TEST_DIR" "cluster/$2" | ssh -F "$TEST_DIR/ssh.conf" "root@10.99.0.1$1" tar -x; }

# await_host HOST: its status shows no problem, and its gateway is ready.
await_host() {
	on "$1" "until ticketing status --verdicts > verdicts && grep -q ^serving verdicts && ! grep -qE '^(unhealthy|disconn)' verdicts
		do sleep 0.5; done" || fail "host $1 has a problem: $(on "$1" 'ticketing status')"
	[[ " ${GATEWAY_HOSTS[*]} " != *" $1 "* ]] || curl -sSf --noproxy '*' --retry 60 --retry-delay 1 --retry-all-errors \
		--cacert "$STATE/ca.pem" "https://10.99.0.1$1:8226/readyz" &> /dev/null || fail "the gateway on host $1 is not ready"
}

# start_gateway HOST: serves other hosts, as in the gateway's guide.
start_gateway() {
	local address=10.99.0.1$1 options='--bearer-token-file bearer.token --tls-cert gateway.pem --tls-key gateway.key'
	"$PREVIOUS_BINARY" cluster renew-certs --dir "$STATE" --gateway "web-$1" --hosts "$address,gateway.internal"
	bring "$1" client-shop
	upload_to "$1" /etc/ticketing-gateway "$STATE/gateway-web-$1"/gateway.{pem,key} "$CALLER/bearer.token"
	on "$1" "mkdir /etc/systemd/system/ticketing-gateway.service.d
		printf '[Service]\nEnvironment=\"OPTIONS=%s\"\n' '--listen $address:8225 --rooms-listen $address:8226 $options' \
			> /etc/systemd/system/ticketing-gateway.service.d/override.conf
		systemctl daemon-reload; $(cluster_steps 3)"
}

# roll previous|new: one host at a time, as in the guide.
roll() {
	local host
	for host in 0 1 2; do
		install_package "$host" "$1"
		await_host "$host"
		echo "host $host has the $1 package"
	done
}

expect_installed() {
	expect_running "$1" ticketing 0 1 2
	expect_running "$1" ticketing-gateway "${GATEWAY_HOSTS[@]}"
}

begin_case "the previous release's package forms a cluster with two gateways"
env --chdir "$TEST_DIR" PATH="$PREVIOUS_RELEASE/bin:$PATH" bash -ec "$(cluster_steps 1)" > /dev/null
ln -s cluster "$STATE"
cp -a "$STATE/client-shop" "$CALLER"
openssl rand -hex 16 > "$CALLER/bearer.token"
for host in 0 1 2; do
	upload_packages "$host"
	install_package "$host" previous
	echo "$SETTINGS" >> "$STATE/slot-$host/ticketing.toml"
	bring "$host" "slot-$host"
	on "$host" "$(cluster_steps 2 | sed "s/slot-0/slot-$host/")"
done
for host in "${GATEWAY_HOSTS[@]}"; do start_gateway "$host"; done
for host in 0 1 2; do await_host "$host"; done
expect_installed "$PREVIOUS_BINARY"
install_proxy 3
use_gateways "${GATEWAY_HOSTS[@]}"
start_proxy
create_room

begin_case 'an upgrade that would cut the gateways off leaves the node running'
expect_exit 1 install_package 2 new
expect_output 'the gateways would lose the room sale'
expect_running "$PREVIOUS_BINARY" ticketing 2

credential_steps() { DOCS=$NEW_DOCS guide_block securing 'Gateway credentials' "$1"; }

# The changelog's step, with the previous release.
switch_gateways() {
	local host
	env --chdir "$TEST_DIR" PATH="$PREVIOUS_RELEASE/bin:$PATH" bash -ec "$(credential_steps 1)" > /dev/null
	for host in 0 1 2; do
		bring "$host" "slot-$host"
		on "$host" "$(credential_steps 2 | sed "s/slot-0/slot-$host/")"
	done
	for host in "${GATEWAY_HOSTS[@]}"; do
		bring "$host" client-gateway-shop
		on "$host" "$(credential_steps 3)"
		await_host "$host"
	done
}
upgrade_cluster() {
	switch_gateways
	roll new
}

begin_case 'a gateway credential and then an upgrade of one host at a time, during a sale'
during_a_sale upgrade_cluster
expect_installed "$BINARY"

begin_case 'a rollback of one host at a time, during a sale'
during_a_sale roll previous
expect_installed "$PREVIOUS_BINARY"

begin_case "the previous release's package runs a single node"
for host in 0 1 2; do on "$host" 'systemctl stop --no-block ticketing ticketing-gateway'; done
rm "$PASSES"/*
ADMIN_HOST=4
call() { on 4 "curl -sS 127.0.0.1:8225/v1/$1 --json '$2'"; }
upload_packages 4
install_package 4 previous
on 4 'systemctl enable --now --quiet ticketing-gateway'
install_proxy 4
start_proxy
create_room

# The restart is an outage, so there is no load.
change_single_node() {
	issue_passes
	room pause
	eventually shows_pause
	issue_numbers
	hold_over_http
	install_package 4 "$1"
	eventually on 4 'curl -sSf 127.0.0.1:8226/readyz'
	expect_running "$2" ticketing 4
	expect_running "$2" ticketing-gateway 4
	expect_http_lock_kept
	expect_visitors_kept
	room resume
	expect_numbers_enter
}
shows_pause() { [[ $(visit "$SHOP") == number* ]]; }

begin_case "an upgrade keeps the single node's lock, numbers, passes and invitations"
change_single_node new "$BINARY"

begin_case 'so does a rollback'
change_single_node previous "$PREVIOUS_BINARY"

begin_case "the gateway of a single node with tokens keeps its room, although it had an application's credential"
on 4 'ticketing credential add shop --prefix shop/ --prefix sale --config /etc/ticketing/ticketing.toml
	cp -rT /etc/ticketing/client-shop /etc/ticketing-gateway; systemctl restart ticketing
	systemctl restart ticketing-gateway'
eventually on 4 'curl -sSf 127.0.0.1:8226/readyz'
change_single_node new "$BINARY"

begin_case "the changelog's commands close an upgraded node to other accounts"
on 4 "$(sed -n '/^  sudo mv .etc.ticketing/,/try-restart/p' "$NEW_DOCS/../NEWS.md")"
DOCS=$NEW_DOCS expect_only_root_gets_in 4

begin_case 'a rollback keeps it closed'
install_package 4 previous
eventually on 4 'curl -sSf -K /etc/ticketing-gateway/curlrc 127.0.0.1:8225/metrics | grep "build_info.*0.1.0"'
on 4 '[ $(curl -sk -o /dev/null -w "%{http_code}" https://127.0.0.1:8225/metrics) = 401 ]'
install_package 4 new

begin_case 'a new installation lets no other account in'
on 4 'systemctl kill ticketing-gateway; dpkg --purge ticketing; rm -r /etc/ticketing* /var/lib/ticketing/*'
install_package 4 new
DOCS=$NEW_DOCS expect_only_root_gets_in 4
