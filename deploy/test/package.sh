# shellcheck shell=bash
# The Debian package and the archive in DIST, on hosts whose ROOT_FS is a minimal Debian without Rust.

host() { on 0 "export DEBIAN_FRONTEND=noninteractive; $1"; }
on() { on_host "$TEST_DIR" "$1" "set -e; AS_CALLER='$AS_CALLER'; $2"; }
main_pid() { host "systemctl show --property MainPID --value $1"; }
# The node listens once it can serve, and `lock` retries until then.
TAKE_LOCK='ticketing lock probe --config /etc/ticketing/ticketing.toml --wait 60 -- printenv TICKETING_TOKEN'
AS_CALLER='-K /etc/ticketing-gateway/curlrc'
HTTP_ACQUIRE='curl -sSf --retry 6 --retry-all-errors $AS_CALLER 127.0.0.1:8225/v1/acquire --json "{\"key\": \"seat\", \"lease_s\": 250}"'
expect_seat_held() { host "$TAKE_LOCK; ticketing locks --key seat" | grep -F "$token" || fail 'the lock was lost'; }

package=$(echo "$DIST"/ticketing_*_"$(dpkg --print-architecture)".deb)

begin_case 'lintian reports no error'
lintian --fail-on error --allow-root "$package"
# The next version has another default config.
dpkg-deb --raw-extract "$package" "$TEST_DIR/next"
sed -i 's/^Version: .*/&+next/' "$TEST_DIR/next/DEBIAN/control"
echo '# next' >> "$TEST_DIR/next/usr/share/ticketing/ticketing.toml"
dpkg-deb -Znone --build "$TEST_DIR/next" "$TEST_DIR/next.deb"
scp -q -F "$TEST_DIR/ssh.conf" -O "$package" "$TEST_DIR/next.deb" root@10.99.0.10:/tmp

begin_case 'the package installs, and grants a lock within a minute'
began=$SECONDS
host "! command -v cargo rustc cc || exit; apt-get install -qq /tmp/ticketing_*.deb; ticketing status; $TAKE_LOCK"
echo "granted after $((SECONDS - began)) s"
((SECONDS - began < 60)) || fail 'that took too long'
host 'systemctl is-enabled ticketing; ! systemctl is-active ticketing-gateway || exit; systemd-analyze verify ticketing{,-gateway}.service
	ls /usr/share/{man/man1/ticketing-{serve,loadgen{,-sale}}.1.gz,bash-completion/completions/ticketing,ticketing/{alerts/ticketing.yml,grafana/ticketing.json}}'
[[ $(host "stat -c %U /proc/$(main_pid ticketing)") == ticketing ]] || fail 'the node runs as another user'

begin_case 'make deploy refuses a host that has the package'
printf 'node 10.99.0.1%s\n' 0 1 2 | cat - <(echo 'ssh_config ssh.conf') > "$INVENTORY"
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$package"
expect_output 'run apt-get purge ticketing'

begin_case 'the gateway works once it is enabled, and everything names the commit'
token=$(host "systemctl enable --now ticketing-gateway; $HTTP_ACQUIRE" | jq -ner input.token)
expect_seat_held
version=$(host 'ticketing --version')
[[ $version == 'ticketing '*+* ]] || fail "$version names no commit"
expect_exit 0 host 'ticketing status; { curl -sS --oauth2-bearer "$(< /etc/ticketing/read.token)" -k https://127.0.0.1:7225/metrics
	curl -sS $AS_CALLER 127.0.0.1:8225/metrics; } | grep build_info'
expect_output "$version ·"
expect_output "ticketing_build_info{version=\"${version#* }\""
expect_output "ticketing_gateway_build_info{version=\"${version#* }\""

begin_case 'no other account gets in'
expect_only_root_gets_in 0
for command in status 'room create sale --rate 600/min'; do
	expect_exit 2 host "sudo -u deployer ticketing $command"
	expect_output 'use sudo'
done

begin_case "the guide's commands put a room in front of a shop"
host "systemctl start nginx; cd /tmp; $(rooms_guide 'Create a room' 1 | sed '$d')"
protect_shop 127.0.0.1

brand_gateway() {
	host "mkdir -p /etc/systemd/system/ticketing-gateway.service.d
		echo '$(guide_block gateway 'Set its flags' 1)' > /etc/systemd/system/ticketing-gateway.service.d/override.conf
		echo $(printf %q "$(branded_page)") > /etc/ticketing-gateway/page.html; systemctl daemon-reload"
}
expect_local_scrapes() {
	local file files=()
	for file in ticketing/{read.token,ca.pem} ticketing-gateway/{bearer.token,loopback.pem}; do
		files+=("$TEST_DIR/${file#*/}")
		host "cat /etc/$file" > "${files[-1]}"
	done
	SCRAPER=0 expect_scrapes 1 1 "$ON_LOOPBACK; s/ca.pem, server_name: [a-z.]*/loopback.pem/" "${files[@]}"
	host 'curl -sSf 127.0.0.1:7225/readyz'
}

begin_case "further flags keep the rooms listener, and the page, the health check and an invitation work in the sandbox"
brand_gateway
# With two signals, the gateway does not wait for the seat's holder.
host 'systemctl kill ticketing-gateway; systemctl restart ticketing-gateway'
expect_branded_page
[[ $(dpkg-deb --field "$package" Depends) == *ca-certificates* ]] || fail 'a minimal host would trust no CA'
expect_https_check "$ADD_SYSTEM_CA"
expect_exit 0 host "curl -si \$($(rooms_guide 'Invite staff and guests' 1) | head -1)"
expect_output '303 See Other'
expect_local_scrapes

begin_case "the guide's commands close and reopen the room"
expect_exit 0 host "$(rooms_guide 'Run the sale' 2)"
expect_output '{"state":"closed"}'
expect_output '{"state":"open"}'

begin_case "the guide's rehearsal exempts its address, and removes the exemption"
crowd='curl -sf --retry 9 --retry-all-errors 127.0.0.1:8226/readyz; ticketing room set sale --rate 50/s
	ticketing-loadgen waiting-room https://shop.example.com/ --visitors 800 --seconds 0 --think 0'
host "$(rooms_guide 'by a rehearsal' 1); $crowd"
# A gateway that finds the room deleted asks for it again only a second later.
host "$(rooms_guide 'by a rehearsal' 3); curl -sSfk --retry 9 https://shop.example.com/"
# A quiet room holds one network's requests for up to 7 s, so only a lower rate refuses them.
expect_exit 1 host "${crowd/50\/s/5\/s}"
expect_output '--exempt-network'

begin_case 'an upgrade that finds an invalid config fails, and leaves the node running'
node=$(main_pid ticketing) gateway=$(main_pid ticketing-gateway)
expect_exit 100 host 'echo "shardz = 2" >> /etc/ticketing/ticketing.toml
	apt-get install -qq /tmp/next.deb'
expect_output 'shardz'
[[ $(main_pid ticketing) == "$node" ]] || fail 'the node was stopped'

begin_case 'an upgrade restarts both services, and keeps the locks and an edited config'
host 'sed -i s/shardz/shards/ /etc/ticketing/ticketing.toml; dpkg --configure ticketing'
[[ ! $(main_pid ticketing) =~ ^(0|$node)$ && ! $(main_pid ticketing-gateway) =~ ^(0|$gateway)$ ]] || fail 'a service was not restarted'
expect_seat_held
host 'ticketing status | grep "2 shards"'
expect_branded_page

for removal in remove purge; do
	begin_case "$removal stops the services and keeps the data, which the older package can use"
	expect_exit 0 host "apt-get $removal -qq ticketing"
	[[ $(main_pid ticketing) == 0 && $(main_pid ticketing-gateway) == 0 ]] || fail 'a service still runs'
	if [[ $removal == purge ]]; then
		expect_output 'keeping the data in /var/lib/ticketing'
		host 'test ! -e /etc/ticketing'
	fi
	host 'apt-get install -qq /tmp/ticketing_*.deb'
	expect_seat_held
done

begin_case 'without its disk the node waits, and starts once the disk is mounted'
host 'systemctl stop ticketing; mkdir /srv/disk; mount --bind /var/lib/ticketing /srv/disk; umount /var/lib/ticketing
	echo "/dev/late /var/lib/ticketing ext4 nofail,x-systemd.device-timeout=1 0 0" > /etc/fstab; systemctl daemon-reload'
expect_data_missing 0 'is missing or empty'
host ': > /etc/fstab; systemctl daemon-reload; mount --bind /srv/disk /var/lib/ticketing'
expect_seat_held

begin_case 'the same holds for all of /var/lib, also if the mount point has an old copy'
host 'systemctl stop ticketing; cp -a /var/lib/ticketing /srv/copy; systemctl start ticketing'
expect_seat_held
host 'systemctl stop ticketing; mount -t tmpfs tmpfs /var/lib'
expect_data_missing 0 'is missing or empty'
host 'systemctl stop ticketing; cp -aT /srv/copy /var/lib/ticketing'
expect_data_missing 0 'is an old copy'
host 'umount --lazy /var/lib'
expect_seat_held

begin_case 'an edited data_dir waits for the data, unless the operator gives that up'
host 'systemctl stop ticketing; sed -i "s|/var/lib/ticketing/data|/srv/late/data|" /etc/ticketing/ticketing.toml
	install -d -m 700 /srv/late; mkdir /etc/systemd/system/ticketing.service.d
	printf "[Service]\nReadWritePaths=/srv/late\n" > /etc/systemd/system/ticketing.service.d/disk.conf; systemctl daemon-reload'
expect_data_missing 0 'last ran with data in /var/lib/ticketing/data'
host 'mount --bind /srv/disk /srv/late'
expect_seat_held
host 'systemctl stop ticketing; rm -r /srv/late/data'
expect_data_missing 0 'delete /etc/ticketing-state/last-start'
host "rm /etc/ticketing-state/last-start; ${TAKE_LOCK/probe/seat}"

archive_steps() { guide_block installing 'Any Linux' "$1"; }

begin_case 'the archive installs as the guide says, and a second time keeps an edited config'
scp -q -F "$TEST_DIR/ssh.conf" -O "$DIST"/ticketing-*-"$(uname -m)"-linux.tar.gz "$package" root@10.99.0.11:
on_host "$TEST_DIR" 1 "set -e; $(archive_steps 1); $TAKE_LOCK; echo '# edited' >> /etc/ticketing/ticketing.toml
	$(archive_steps 1); grep edited /etc/ticketing/ticketing.toml"
on_host "$TEST_DIR" 1 'systemctl stop ticketing; mount -t tmpfs tmpfs /var/lib/ticketing'
expect_data_missing 1 'is missing or empty'
on_host "$TEST_DIR" 1 "umount --lazy /var/lib/ticketing; $TAKE_LOCK"

begin_case 'the package refuses to install until the archive is removed'
expect_exit 1 on_host "$TEST_DIR" 1 'dpkg --install ticketing_*.deb'
expect_output 'the archive is installed in /usr/local'
on_host "$TEST_DIR" 1 "set -e; $(archive_steps 2); dpkg --install ticketing_*.deb; hash -r; $TAKE_LOCK"

# Hosts 0 and 2 get the package, and host 1 the archive.
route() { guide_block installing 'Form a cluster' "$1" | sed "s/node-\([0-2]\)/host-\1.test/g; s/slot-0/${2-}/"; }
# bring HOST DIR: copies a subdirectory of the cluster's directory from host 0.
bring() { host "tar -c cluster/$2" | ssh -F "$TEST_DIR/ssh.conf" "root@10.99.0.1$1" tar -x; }
# expect_log HOST TEXT: a restart fails, and logs TEXT.
expect_log() {
	on "$1" "systemctl restart ticketing || true; until journalctl -u ticketing | grep -F -m 1 \"$2\"; do sleep 0.5; done
		systemctl stop ticketing" || fail "the node does not report \"$2\": $(on "$1" 'journalctl -u ticketing --lines 10')"
}
copy_and_reload() {
	for slot in 1 2; do bring "$slot" "slot-$slot"; done
	for slot in 0 1 2; do on "$slot" "cp -rT cluster/slot-$slot /etc/ticketing; systemctl reload ticketing"; done
}
expect_healthy() { on 0 'until ticketing status --verdicts > verdicts && ! grep -qE "^(unhealthy|disconn)|leaderless" verdicts; do sleep 0.5; done'; }

begin_case 'mistakes in forming a cluster are explained'
on 1 "dpkg --purge ticketing; $(archive_steps 1)"
host "$(route 1)"
for slot in 1 2; do bring "$slot" "slot-$slot"; done
bring 2 slot-1
bring 1 client-gateway-shop
# The config may also arrive before the package.
scp -q -F "$TEST_DIR/ssh.conf" -O "$package" root@10.99.0.12:
on 2 'cp -rT cluster/slot-1 /etc/ticketing; dpkg --install ticketing_*.deb'
expect_log 2 "another host's config"
on 2 'cp -rT cluster/slot-2 /etc/ticketing; sed -i "s|\"data\"|\"/srv/data\"|" /etc/ticketing/ticketing.toml'
on 2 'install -d -o ticketing /srv/data'
expect_log 2 'add ReadWritePaths='
host 'cp -r cluster/slot-0 /etc/ticketing'
expect_log 0 'slot-0/ticketing.toml is misplaced'
host 'rm -r /etc/ticketing/slot-0'

begin_case "the guide's commands form a cluster with a gateway, whatever the files' owners and modes"
on 1 'chown -R deployer: cluster; chmod -R a+rX cluster; cp -aT cluster/slot-1 /etc/ticketing'
for slot in 0 1 2; do on "$slot" "systemctl disable ticketing; $(route 2 "slot-$slot"); systemctl is-enabled ticketing"; done
expect_healthy
on 1 "$(route 3); $(rooms_guide 'Create a room' 1 | tail -n 1); ! sudo -u deployer cat /etc/ticketing/peer.token"
token=$(on 1 "${HTTP_ACQUIRE/seat/shop/seat}" | jq -ner input.token)
on 1 'curl -sSfi --retry 5 -H "X-Forwarded-For: 192.0.2.1" 127.0.0.1:8226/rooms/sale' | grep 'ticketing-visitor: 1'
for slot in 1 2; do
	expect_exit 2 on "$slot" 'sudo -u deployer ticketing status'
	expect_output 'use sudo'
done

begin_case 'the installed loadgen measures the cluster, and the installed deployment runs'
host 'ticketing-loadgen steady --rate 50 --seconds 1 --warm-up 0 --wait 20 --config cluster/client/client.toml
	ticketing-loadgen hot-key --seconds 1 --warm-up 0 --local-cluster ticketing'
MAKEFLAGS='' make --dry-run -f "$TEST_DIR/next/usr/share/ticketing/Makefile" deploy INVENTORY="$INVENTORY" \
	| grep -F next/usr/bin/ticketing

begin_case 'repeating the copies and upgrading the package keep the locks, and a reload finds new files'
for slot in 0 1 2; do on "$slot" "$(route 2 "slot-$slot")"; done
expect_healthy
host 'apt-get install -qq /tmp/next.deb'
expect_healthy
on 2 'sudo ticketing locks --key shop/seat' | grep -F "$token" || fail 'the lock was lost'
host 'ticketing credential add late --prefix late/ --dir cluster'
copy_and_reload
host 'until ticketing lock late/key --config cluster/client-late/client.toml -- true; do sleep 0.5; done'

begin_case "the guide's revocations work through a copy"
host "cp -a cluster/client-late old-late; cp -a cluster/client old-client
	$(guide_block securing 'Revoke a token' 1 | sed 's/DIR/cluster/g; s/shop/late/')"
copy_and_reload
host 'for old in old-late old-client; do while ticketing lock late/$old --wait 5 --config $old/client.toml -- true; do sleep 0.5; done; done
	until ticketing lock late/new --config cluster/client/client.toml -- true; do sleep 0.5; done'

begin_case 'a purged member does not come back as a single node, and rejoins after a copy'
expect_exit 0 on 2 'dpkg --purge ticketing; rm -r /etc/ticketing; dpkg --install ticketing_*.deb; test ! -e /etc/ticketing/ticketing.toml'
expect_output '/etc/ticketing, including any tokens and private keys'
expect_output 'not configuring a single node'
on 2 "$(route 2 slot-2)"
on 2 'until ticketing locks --key shop/seat; do sleep 0.5; done'
expect_healthy

begin_case 'the unused copy is neither started by hand, nor installed in place of a missing disk'
expect_exit 12 on 2 'systemctl stop ticketing; ticketing serve --config /etc/ticketing/ticketing.toml'
expect_output 'has run with data in /var/lib/ticketing/cluster'
on 2 'sudo -u ticketing ticketing clear-refusals /var/lib/ticketing/cluster; mount -t tmpfs tmpfs /var/lib/ticketing'
expect_data_missing 2 'mount its disk'
on 2 'systemctl stop ticketing; umount /var/lib/ticketing'

begin_case 'a node is replaced on its host'
host 'ticketing cluster add-node --dir cluster --slot 2 --peer-port 6225 --admin-port 7225' > "$TEST_DIR/added"
grep -qF /etc/ticketing "$TEST_DIR/added" || fail 'add-node does not say how to start the service'
bring 2 'slot-2-*'
on 2 "$(route 2 'slot-2-*')"
expect_log 2 'move /var/lib/ticketing/cluster aside'
on 2 'mv /var/lib/ticketing/{cluster,old}; systemctl restart ticketing'
host "$(sed -n '/^ticketing member/s/ --config.*//p' "$TEST_DIR/added")"
expect_healthy
on 2 'sudo ticketing room status sale'

# visit STATE COUNT: new visitors call host 0's gateway, which must reply with STATE. Their cookies go to the file STATE.
visit() {
	host "for ((n = 0; n < $2; n++)); do
			printf 'next\nurl = $ROOM\ninclude\nheader = \"accept: application/json\"\nheader = \"x-forwarded-for: 10.%s.%s.1\"\n' \$((n / 250)) \$((n % 250))
		done | sed 1d | curl -sS --config - > replies
		sed -n 's/^set-cookie: \(ticketing-sale=[^;]*\).*/\1/p' replies > $1; [ \$(wc -l < $1) = $2 ]"
}
# revisit STATE: those visitors call again. Prints their numbers, and marks passes.
revisit() {
	host "sed 's|.*|next\nurl = $ROOM\ninclude\nheader = \"accept: application/json\"\nheader = \"x-forwarded-for: 10.9.9.9\"\ncookie = &|' $1 |
		sed 1d | curl -sS --config -" | grep -oP '"number":\K\d+|ticketing-visitor: \d+'
}
ROOM=127.0.0.1:8226/rooms/sale
growing() { guide_block installing 'Grow from one node' "$1" | sed 's/node-\([0-2]\)/host-\1.test/g'; }

# Hosts 0 to 2 start again with the package. Host 0 gets a held lock, a visitor with a pass, and 1,000 who wait.
start_sale() {
	local slot
	for slot in 0 1 2; do
		# With two signals, the gateway does not wait for the holder of an earlier case.
		on "$slot" "systemctl kill ticketing-gateway || true; systemctl stop ticketing; systemctl stop ticketing-gateway
			[ ! -e /usr/local/bin/ticketing ] || { $(archive_steps 2); }
			dpkg --purge ticketing; rm -rf cluster /etc/ticketing* /var/lib/ticketing/* /etc/systemd/system/ticketing*.d
			dpkg --install ticketing_*.deb; hash -r; $TAKE_LOCK"
	done
	brand_gateway
	host "systemctl enable --now ticketing-gateway; $HTTP_ACQUIRE" > "$TEST_DIR/grant"
	token=$(jq -ner input.token "$TEST_DIR/grant")
	host 'ticketing room create sale --rate 600/min'
	visit entered 1
	host 'ticketing room pause sale'
	visit waiting 1000
}

expect_sale_kept() {
	host 'curl -sSf --retry 9 --retry-all-errors 127.0.0.1:8226/readyz'
	[[ $(revisit entered) == 'ticketing-visitor: 1' ]] || fail 'the pass was lost'
	[[ $(revisit waiting) == "$(seq 2 1001)" ]] || fail 'a number was lost'
	host "${HTTP_ACQUIRE/-sSf/-sS}" | jq -ne 'input.code == "held"' || fail 'the key was granted again'
	host "curl -sSf $AS_CALLER 127.0.0.1:8225/v1/release --json '{\"key\": \"seat\", \"token\": $token}'" | jq -ne input.released
	host "$HTTP_ACQUIRE" > "$TEST_DIR/grant"
	[[ $(with_grant "$(guide_block fencing 'Fence a write' 3) SELECT changes()") == 1 ]] || fail 'a fenced write was rejected'
	expect_branded_page
}

# with_grant SQL: runs it with the latest grant as the fencing guide's parameters.
with_grant() {
	sqlite3 "$TEST_DIR/shop.db" "$(sed "s/\$[14]/'a'/g; s/\$2/'$(jq -r .domain "$TEST_DIR/grant")'/
		s/\$3/$(jq -r .token "$TEST_DIR/grant")/" <<< "$1")"
}

# The guide's steps before any node starts.
retire_node() {
	local old new
	with_grant "DROP TABLE IF EXISTS seats; $(guide_block fencing 'Fence a write' 1) INSERT INTO seats VALUES (\$1, NULL, \$2, \$3)"
	expect_exit 0 host "$(growing 1)"
	read -r old _ new < <(grep -o 'single:.* becomes .*' "$TEST_DIR/output")
	with_grant "$(growing 2 | sed "s/OLD_DOMAIN/$old/; s/NEW_DOMAIN/$new/")"
}

begin_case 'neither the package nor make deploy puts a fresh member over a sale'
host 'cp /tmp/ticketing_*.deb .'
start_sale
host "cp -a /etc/ticketing single; $(route 1); cp -rT cluster/slot-0 /etc/ticketing"
expect_log 0 'has 1 room and 1 live lease'
host 'rm -r cluster /etc/ticketing; mv single /etc/ticketing; systemctl start ticketing'
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$package"
expect_output 'cluster init --from /var/lib/ticketing/data'

begin_case "the guide's commands grow the node into a cluster, which keeps its lock, its numbers and its pass"
retire_node
expect_log 0 'this single node is retired'
[[ $(revisit entered) == 'ticketing-visitor: 1' ]] || fail 'the pass does not work during the move'
for slot in 1 2; do bring "$slot" "slot-$slot"; done
had_leader=$(guide_block installing 'Start over' 1)
for slot in 0 1 2; do
	expect_exit 1 host "$had_leader"
	on "$slot" "$(route 2 "slot-$slot")"
done
expect_healthy
host "$had_leader"
host "$(growing 3)"
expect_sale_kept
expect_local_scrapes

begin_case 'another host scrapes the grown cluster'
for slot in 0 1 2; do
	on "$slot" "sed -i '/^admin =/s/127.0.0.1/host-$slot.test/' /etc/ticketing/ticketing.toml; systemctl restart ticketing"
done
expect_healthy
host 'tar -c -C cluster/slot-0 ca.pem read.token' | tar -x -C "$TEST_DIR"
expect_scrapes 3 0 's/10.99.0.1\(.\)/host-\1.test/g; /lock-gateway/,$d' "$TEST_DIR"/{ca.pem,read.token}

begin_case 'make deploy installs a cluster that has grown from the node, and no other'
start_sale
retire_node
for slot in 0 1 2; do on "$slot" 'dpkg --purge ticketing'; done
printf 'settings settings.toml\n' >> "$INVENTORY"
printf 'cores = "any"\nshards = 1\n' > "$TEST_DIR/settings.toml"
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$package"
expect_output 'has moved its locks and rooms to another cluster'
host 'tar -c cluster' | tar -x -C "$TEST_DIR"
mv "$TEST_DIR/cluster" "$INVENTORY.cluster"
echo "gateway 10.99.0.10 credential=shop prefix=seat prefix=sale $(guide_block gateway 'Set its flags' 2)" >> "$INVENTORY"
branded_page > "$TEST_DIR/page.html"
expect_exit 1 "$BINARY" deploy apply "$INVENTORY" "$package"
expect_output 'a deployed gateway ignores the OPTIONS'
host 'rm -r /etc/systemd/system/ticketing-gateway.service.d'
operate deploy BINARY="$package"
bearer=$INVENTORY.cluster/client-shop/bearer.token
host "printf '%s\n' 'oauth2-bearer = $(< "$bearer")' 'proto-default = https' 'cacert = /etc/ticketing-gateway/ca.pem' > .curlrc"
AS_CALLER='' expect_sale_kept
SCRAPER=0 expect_scrapes 1 1 "$ON_LOOPBACK" "$bearer" "$INVENTORY.cluster"/{ca.pem,slot-0/read.token}
