# shellcheck shell=bash
# Steps that the guests' cases share. The guests get nothing but the release files in DIST.

CONFIG=/etc/ticketing/ticketing.toml
TAKE_LOCK="ticketing lock probe --config $CONFIG --wait 120 -- true"

# each_guest COMMAND ARGUMENT...: runs `COMMAND HOST ARGUMENT...` for all running guests at once.
each_guest() {
	local host pid pids=()
	for host in "${!GUEST_PIDS[@]}"; do "$1" "$host" "${@:2}" & pids+=($!); done
	for pid in "${pids[@]}"; do wait "$pid" || fail "on a guest: $*"; done
}

install_package() {
	upload "$1" "$DIST"/ticketing_*_"$(guest "$1" 'dpkg --print-architecture')".deb
	guest "$1" "dpkg --install ticketing_*.deb &> dpkg.log || { cat dpkg.log; exit 1; }
		$TAKE_LOCK || { journalctl -u ticketing; exit 1; }"
}

# set_drop_in HOST SETTING...: replaces the service's local settings.
set_drop_in() {
	guest "$1" "mkdir -p /etc/systemd/system/ticketing.service.d
		printf '%s\n' '[Service]' $(printf '%q ' "${@:2}") > /etc/systemd/system/ticketing.service.d/test.conf
		systemctl daemon-reload"
}

# cluster_steps N: the Nth block of commands in the guide's section on clusters.
cluster_steps() { guide_block installing 'Form a cluster' "$1" | sed 's/node-\([0-2]\)/host-\1.test/g'; }

join_cluster() {
	tar -cSf "$TEST_DIR/host-$1/files.tar" -C "$TEST_DIR" cluster/{"slot-$1",client-gateway-shop}
	upload "$1" "$TEST_DIR/host-$1/files.tar"
	guest "$1" "tar -xf files.tar; $(cluster_steps 2 | sed "s/slot-0/slot-$1/")"
}

# Turns hosts 0 to 2 into a cluster with a waiting room, and a gateway on host 0.
form_cluster() {
	each_guest install_package
	rm -rf "$TEST_DIR/cluster"
	env --chdir "$TEST_DIR" PATH="$RELEASE/bin:$PATH" bash -ec "$(cluster_steps 1)" > /dev/null
	# Copying the empty logs' zeros is slow under emulation.
	find "$TEST_DIR/cluster" -name '*.seg' -exec fallocate --dig-holes {} \;
	each_guest join_cluster
	guest 0 "$(cluster_steps 3)"
	await_cluster
	guest 0 "ticketing room create shop/sale --rate 600/min; ticketing room pause shop/sale
		journalctl -u ticketing | grep 'ready: .*cluster.*TLS'"
	# Only the installation is synced. From here on, the nodes must sync for themselves.
	each_guest guest sync
	LAST_TOKEN=0 LAST_NUMBER=0
}

await_cluster() { eventually guest 0 'ticketing status; curl -sSf -K /etc/ticketing-gateway/curlrc 127.0.0.1:8225/readyz'; }

# acquire KEY: prints the gateway's reply, which has a token or the code `held`. It retries any other, because a
# starved guest can cause an election.
acquire() {
	eventually guest 0 "curl -sS -K /etc/ticketing-gateway/curlrc -o reply 127.0.0.1:8225/v1/acquire \
		--json '{\"key\": \"shop/$1\", \"lease_s\": 250, \"id\": \"$(< /proc/sys/kernel/random/uuid)\"}'
		cat reply; grep -qE '\"(token|held)\"' reply"
}

# number_of VISITOR: polls the room with the visitor's cookie, and prints the number once the cluster confirms it.
number_of() {
	local reply cookie=$TEST_DIR/host-0/cookie-$1
	touch "$cookie"
	reply=$(guest 0 "curl -sSi -H 'Cookie: $(< "$cookie")' -H 'Accept: application/json' -H 'X-Forwarded-For: 192.0.2.1' \
		127.0.0.1:8226/rooms/shop/sale") || return
	[[ -s $cookie ]] || sed -n 's/^set-cookie: \(ticketing-[^;]*\).*/\1/p' <<< "$reply" > "$cookie"
	tail -n 1 <<< "$reply" | jq -en 'input | select(.state == "paused").number' || { echo "$reply"; return 1; }
}

# take NAME: takes a lock and a room number. Both must be higher than the previous ones.
take() {
	local token number
	token=$(acquire "$1" | jq -r '.token // error')
	number=$(eventually number_of "$1")
	echo "$1 has token $token and number $number"
	((token > LAST_TOKEN && number > LAST_NUMBER)) || fail "the previous ones were $LAST_TOKEN and $LAST_NUMBER"
	LAST_TOKEN=$token LAST_NUMBER=$number
}

# expect_lock_kept NAME: the lock of the last `take` is still held.
expect_lock_kept() {
	local reply
	reply=$(acquire "$1") || fail 'the lock could not be checked'
	[[ $(jq -r .code <<< "$reply") == held ]] || fail 'the lock was lost'
	eventually guest 0 "ticketing locks --key shop/$1" | grep -F "$LAST_TOKEN" || fail 'the lock has another token'
}

# expect_number_kept NAME: the number of the last `take` is not issued again, and its visitor still has it.
expect_number_kept() {
	(($(eventually number_of "after-$1") > LAST_NUMBER)) || fail 'a number was issued twice'
	[[ $(eventually number_of "$1") == "$LAST_NUMBER" ]] || fail 'the number was lost'
}

# power_cycle [QEMU_OPTION...]
power_cycle() {
	local host
	cut_power
	for host in 0 1 2; do power_on "$host" "$@"; done
	await_guests
	await_cluster
}

# expect_survives_power_cut [QEMU_OPTION...]: the options apply after the power cut.
expect_survives_power_cut() {
	take first
	take before
	guest 0 'echo data > unsynced'
	power_cycle "$@"
	guest 0 'test ! -s unsynced' || fail 'the power cut lost no unsynced data'
	expect_lock_kept before
	expect_number_kept before
	take after
}
