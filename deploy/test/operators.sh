# shellcheck shell=bash
# Operators who edit a live inventory, use an old copy of the state directory, or work in pairs. These cases use only
# make, which exits with code 2 if its target fails.

printf '%s\n' 'node 10.99.0.10' 'node 10.99.0.11' 'node 10.99.0.12' 'settings settings.toml' 'ssh_config ssh.conf' > "$INVENTORY"
echo 'cores = "any"' > "$TEST_DIR/settings.toml"
STATE=$INVENTORY.cluster
COLLEAGUE=$TEST_DIR/colleague.inventory
LOAD_ADDRESSES=10.99.0.10:5225,10.99.0.11:5225,10.99.0.12:5225

copy_for_colleague() { cp "$INVENTORY" "$COLLEAGUE"; rm -rf "$COLLEAGUE.cluster"; cp -a "$STATE" "$COLLEAGUE.cluster"; }
as_colleague() { INVENTORY=$COLLEAGUE operate "$@"; }
lock_with() { "$BINARY" lock shop/seat --wait 5 --config "$1/client.toml" -- true; }
remember_hosts() { state_of_hosts > "$TEST_DIR/before"; }
expect_same_hosts() { state_of_hosts | diff "$TEST_DIR/before" - || fail 'a host was changed'; }
expect_no_output() { ! grep -F -- "$1" "$TEST_DIR/output" || fail "misleading output: $1"; }

# refused_edit SED ERROR
refused_edit() {
	remember_hosts
	sed -i.saved "$1" "$INVENTORY"
	expect_exit 2 operate deploy HEALTHY_S=5
	expect_output "$2"
	expect_no_output 'is missing'
	mv "$INVENTORY"{.saved,}
	expect_same_hosts
}

old_copy_case() {
	local restore
	begin_case 'an old copy of the state directory cannot revive a revoked credential, unless it is restored'
	"$BINARY" credential add leaked --prefix shop/ --dir "$STATE"
	expect_exit 0 operate deploy
	copy_for_colleague
	"$BINARY" credential remove leaked --dir "$STATE"
	"$BINARY" credential add shop --prefix shop/ --dir "$STATE"
	expect_exit 0 operate deploy
	remember_hosts
	for target in deploy 'replace-node SLOT=1 HOST=10.99.0.13'; do
		# shellcheck disable=SC2086 # Several words.
		expect_exit 2 as_colleague $target
		expect_output '  slot 0 (10.99.0.10), '
		expect_output ': serial 3, by '
		expect_output 'removed the credential leaked, added the credential shop'
		expect_output 'revive the credential leaked'
		expect_output 'remove the credential shop'
	done
	expect_same_hosts
	restore=$(grep -o 'RESTORE=[0-9]*' "$TEST_DIR/output")
	# These deploy no secret.
	{ cat "$BINARY"; echo colleague; } > "$TEST_DIR/colleagues"
	expect_exit 0 as_colleague cluster-status
	expect_exit 0 as_colleague rolling-restart
	expect_exit 0 as_colleague upgrade BINARY="$TEST_DIR/colleagues"
	expect_version "$(short_checksum "$TEST_DIR/colleagues")"
	expect_exit 0 as_colleague rollback
	expect_version "$(short_checksum "$BINARY")"
	! lock_with "$COLLEAGUE.cluster/client-leaked" || fail 'the revoked credential works'
	lock_with "$STATE/client-shop"
	expect_exit 0 as_colleague deploy "$restore"
	lock_with "$COLLEAGUE.cluster/client-leaked"
	expect_exit 2 operate deploy
	expect_exit 0 operate deploy "$(grep -o 'RESTORE=[0-9]*' "$TEST_DIR/output")"
	lock_with "$STATE/client-shop"
}

merged_copy_case() {
	local token
	begin_case 'a current copy that is made over an old one cannot revive a rotated token'
	token=$(openssl rand -hex 32)
	for slot in 0 1 2; do
		cp -p "$STATE/slot-$slot"/client{,-previous}.token
		echo "$token" > "$STATE/slot-$slot/client.token"
	done
	expect_exit 0 operate deploy
	copy_for_colleague
	rm "$STATE"/slot-*/client-previous.token
	expect_exit 0 operate deploy
	cp -aT "$STATE" "$COLLEAGUE.cluster"
	remember_hosts
	expect_exit 2 as_colleague deploy
	expect_output 'slot-0/client-previous.token has a revoked token'
	expect_same_hosts
	rm "$COLLEAGUE.cluster"/slot-*/client-previous.token
	expect_exit 0 as_colleague deploy
	expect_output 'nothing to change'
}

metrics_case() {
	begin_case 'metrics are turned on as the reference says, one node at a time'
	sed -i 's/^node \(.*\)/& admin=\1:7225/' "$INVENTORY"
	expect_exit 0 operate deploy HEALTHY_S=20 CHANGE_ADDRESSES=1
	expect_output 'run make rolling-restart'
	on_host "$TEST_DIR" 0 'sudo ticketing status'
	under_load operate rolling-restart
	expect_scrapes 3 0 '/lock-gateway/,$d' "$STATE"/slot-0/{ca.pem,read.token}
	expect_exit 0 operate deploy
	expect_no_output 'rolling-restart'
}

edits_case() {
	begin_case 'an edit that cannot be applied is refused with its cause'
	refused_edit '2s|$| data=/var/lib/ticketing/new|' 'the node has its data in /var/lib/ticketing/node-'
	refused_edit '2s/10.99.0.11/10.99.0.14/g' 'an edit cannot move a node'
	refused_edit '2s/$/ client=127.0.0.1:5225/' 'other hosts cannot reach'
	refused_edit '$a gateway 10.99.0.14 credential=a\ngateway host-4.test credential=a' 'are on the same host'
	refused_edit '1{h;d};2G' 'list the hosts in slot order'
	refused_edit '$a tls off' 'TLS cannot be turned on or off while nodes run'
	refused_edit 's/^node \([^ ]*\).*/& client=\1:5226/' 'would change at once'
	echo 'cores = [998, 999]' > "$TEST_DIR/other.toml"
	sed -i.saved s/settings.toml/other.toml/ "$INVENTORY"
	# The settings are tried together with files that the hosts do not have yet.
	"$BINARY" credential add other --prefix other/ --dir "$STATE"
	expect_exit 2 operate deploy
	expect_output 'CPU 998'
	expect_output 'nothing was changed on any host'
	on_host "$TEST_DIR" 0 '! ls /etc/ticketing | grep -e other -e trial'
	printf 'cores = "any"\nshards = 2\n' > "$TEST_DIR/other.toml"
	expect_exit 0 operate deploy
	mv "$INVENTORY"{.saved,}
	expect_exit 0 operate deploy
	expect_no_output 'rolling-restart'

	begin_case 'all peer ports and one client port change under load'
	sed -i 's/^node \([^ ]*\).*/& peer=\1:6226/; 3s/$/ client=10.99.0.12:5226/' "$INVENTORY"
	under_load operate deploy CHANGE_ADDRESSES=1
	under_load operate rolling-restart
	lock_with "$STATE/client"
}

unknown_case() {
	begin_case 'a check that fails permits no restart'
	# The node keeps its old token, so it serves but refuses the query.
	on_host "$TEST_DIR" 1 'cp /etc/ticketing/admin.token /run; openssl rand -hex 32 > /etc/ticketing/admin.token'
	remember_hosts
	expect_exit 2 operate rolling-restart HEALTHY_S=3
	expect_output 'slot 1 (10.99.0.11) cannot be queried'
	expect_same_hosts
	on_host "$TEST_DIR" 1 'cat /run/admin.token > /etc/ticketing/admin.token'
}

read_only_case() {
	begin_case 'a host with a read-only disk does not hold up a revocation'
	"$BINARY" credential add stolen --prefix shop/ --dir "$STATE"
	expect_exit 0 operate deploy
	cp -a "$STATE/client-stolen" "$TEST_DIR"
	"$BINARY" credential remove stolen --dir "$STATE"
	on_host "$TEST_DIR" 0 'mount --bind -o ro /etc /etc'
	expect_exit 2 operate deploy
	expect_output 'slot 0 (10.99.0.10) is skipped: /etc is read-only'
	on_host "$TEST_DIR" 1 '! ls /etc/ticketing | grep stolen'
	on_host "$TEST_DIR" 0 'umount --lazy /etc'
	expect_exit 2 operate cluster-status
	expect_output 'slot 0 (10.99.0.10) has missed a deployment'
	expect_exit 0 operate deploy
	! lock_with "$TEST_DIR/client-stolen" || fail 'the revoked credential works'
}

certificates_case() {
	begin_case "a live cluster switches to the operator's certificates and back, as the reference says"
	local issue=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 300) ca=$TEST_DIR/authority
	"${issue[@]}" -subj /CN=CA -keyout "$ca.key" -out "$ca.crt"
	for slot in 0 1 2; do
		"${issue[@]}" -subj /CN=node -CA "$ca.crt" -CAkey "$ca.key" -addext basicConstraints=CA:false \
			-addext "subjectAltName=IP:10.99.0.1$slot,IP:127.0.0.1" -keyout "$STATE/slot-$slot/own.key" -out "$STATE/slot-$slot/own.crt"
		cp "$ca.crt" "$STATE/slot-$slot"
	done
	{
		cat "$TEST_DIR/settings.toml"
		printf '[%s]\ncertificate_file = "own.crt"\nkey_file = "own.key"\n' tls peers.tls
		echo 'authority_file = "authority.crt"'
	} > "$TEST_DIR/own.toml"
	refused_edit s/settings.toml/own.toml/ 'lacks your own CA'
	tee -a "$STATE"/client*/ca.pem < "$ca.crt" > /dev/null
	for edit in s/settings.toml/own.toml/ s/own.toml/settings.toml/; do
		sed -i "$edit" "$INVENTORY"
		expect_exit 0 operate deploy
		lock_with "$STATE/client"
		expect_exit 0 operate rolling-restart HEALTHY_S=30
	done
}

crashed_check_case() {
	begin_case 'a check that crashes permits no restart'
	write_broken_binary "$TEST_DIR/crashing"
	sed -i 's/check-config)/& kill -SEGV $$/' "$TEST_DIR/crashing"
	expect_exit 2 operate upgrade BINARY="$TEST_DIR/crashing" HEALTHY_S=3
	expect_version "$(short_checksum "$BINARY")"
	expect_output 'because check-config failed'
}

pair_case() {
	begin_case 'a second operator is refused, but not once the first has been killed or has lost the lock'
	copy_for_colleague
	for signal in KILL CONT; do
		start_and_suspend rolling-restart
		expect_exit 2 as_colleague rolling-restart
		expect_output 'another deployment, restart or replacement is running'
		if [[ $signal == CONT ]]; then
			end_leases 0 1 2
			expect_exit 0 as_colleague deploy
			remember_hosts
		fi
		kill "-$signal" -- "-$SUSPENDED"
		! wait "$SUSPENDED" || fail "the first operator went on: $(cat "$TEST_DIR/suspended")"
		[[ $signal == KILL ]] || expect_same_hosts
		expect_exit 0 as_colleague deploy
	done
}

last_step_case() {
	begin_case 'the last step of a killed operator holds up the next one, who is told so'
	on_host "$TEST_DIR" 0 'setsid -f flock -s /run/ticketing-deploy/step sleep 99 &> /dev/null'
	expect_exit 2 operate deploy MAJORITY_S=1
	expect_output 'the last step of an interrupted run'
	on_host "$TEST_DIR" 0 "pkill -xf 'sleep 99'"
	expect_exit 0 operate deploy
}

dry_run_case() {
	begin_case 'every target that changes something has a dry run'
	{ cat "$BINARY"; echo next; } > "$TEST_DIR/next"
	remember_hosts
	expect_exit 0 operate upgrade BINARY="$TEST_DIR/next" DRY_RUN=1
	expect_output "would restart with"
	expect_same_hosts
	expect_exit 0 operate upgrade BINARY="$TEST_DIR/next"
	remember_hosts
	cp -a "$STATE" "$TEST_DIR/state-before"
	for target in rolling-restart rollback 'replace-node SLOT=1 HOST=10.99.0.13'; do
		# shellcheck disable=SC2086 # Several words.
		expect_exit 0 operate $target DRY_RUN=1
		expect_output 'dry run: nothing was changed'
	done
	expect_output 'would give slot 1 to node'
	expect_same_hosts
	diff -r "$TEST_DIR/state-before" "$STATE" || fail 'the state directory was changed'
}

replacement_case() {
	begin_case 'a replacement keeps its admin address, and can be scraped as it says'
	grep -q admin= "$INVENTORY" || sed -i '2s/$/ admin=10.99.0.11:7225/' "$INVENTORY"
	copy_for_colleague
	under_load operate replace-node SLOT=1 HOST=10.99.0.13
	grep -q '^node 10.99.0.13 .*admin=10.99.0.13:7225' "$INVENTORY" || fail 'admin= was dropped'
	expect_output 'Prometheus: scrape 10.99.0.13:7225 instead of 10.99.0.11'
	expect_scrapes 3 0 's/10.99.0.11/10.99.0.13/; /lock-gateway/,$d' "$STATE"/slot-0/{ca.pem,read.token}

	begin_case 'a copy from before the replacement restarts the new node, once its inventory lists that'
	expect_exit 2 as_colleague cluster-status
	expect_output 'a later deployment has moved this slot to 10.99.0.13'
	cp "$INVENTORY" "$COLLEAGUE"
	expect_exit 0 as_colleague rolling-restart
	expect_output 'slot 1 (10.99.0.13): restart with'
}

expect_exit 0 operate deploy
# ONLY_CASE=NAME runs one of them.
for name in ${ONLY_CASE:-old_copy merged_copy metrics edits unknown read_only certificates crashed_check pair last_step \
	dry_run replacement}; do
	"${name}_case"
done
