# shellcheck shell=bash
# Records a deployment of the release files in DIST, as the archive FIXTURE; see tests/fixtures/README.md.

out=$TEST_DIR/fixture
INVENTORY=$out/inventory
STATE=$INVENTORY.cluster
mkdir "$out"
cat > "$INVENTORY" <<END
node host-0.test
node host-1.test
node host-2.test admin=10.99.0.12:7225 client=locks-2.test:5225 user=deployer port=2222
gateway host-4.test credential=shop prefix=shop/ listen=10.99.0.14:8225 rooms=10.99.0.14:8226
settings settings.toml
ssh_config ssh.conf
END
echo 'cores = "any"' > "$out/settings.toml"
cp "$TEST_DIR/ssh.conf" "$out"

# The serials name the operator and the operator's machine.
as_operator() {
	MAKEFLAGS='' SUDO_USER=operator unshare --uts bash -c 'hostname laptop; exec "$@"' - \
		make --no-print-directory -C "$out" -f "$TEST_DIR/Makefile" INVENTORY=inventory "$@"
}

"$BINARY" --version > "$out/version"
as_operator deploy
"$BINARY" credential add billing --prefix billing/ --dir "$STATE"
as_operator deploy
cp -p "$STATE/slot-0/credential-billing.token" "$out/revoked.token"
"$BINARY" credential remove billing --dir "$STATE"
as_operator deploy
as_operator replace-node SLOT=1 HOST=host-3.test
as_operator deploy
as_operator cluster-status

for host in 0 2 3 4; do
	copy=$out/hosts/host-$host.test
	mkdir -p "$copy"
	on_host "$TEST_DIR" "$host" 'cd /; tar -c etc/ticketing* etc/systemd/system/ticketing*.service' \
		| tar -x --no-same-owner -C "$copy"
	on_host "$TEST_DIR" "$host" 'find /etc/ticketing* /etc/systemd/system/ticketing*.service -type f -printf "%p %m %u\n"' \
		> "$copy/modes"
	on_host "$TEST_DIR" "$host" 'find /opt/ticketing /usr/bin/ticketing -type l -printf "%p %l\n"' > "$copy/links"
	((host == 4)) || on_host "$TEST_DIR" "$host" 'sudo ticketing status --verdicts' > "$copy/verdicts"
done
# It has this run's paths.
: > "$out/ssh.conf"
! grep -rlF "$TEST_DIR" "$out" || fail 'these files have a path of this machine'
tar -czf "$FIXTURE" --owner 0 --group 0 --sort name -C "$out" .
