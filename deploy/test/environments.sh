# shellcheck shell=bash
# The hosts and the laptops that people have. Every test host has a banner, a .bashrc that prints, sudo with log_output
# and a port that only the ssh config names. This adds uutils, tcsh, a cloud image and a noexec directory. The caller
# sets UUTILS to the binary of the crate `coreutils`.

printf '%s\n' 'node 10.99.0.10' 'node 10.99.0.11' 'node 10.99.0.12' 'gateway 10.99.0.10 credential=shop prefix=shop/' \
	'settings settings.toml' 'ssh_config ssh.conf' > "$INVENTORY"
echo 'cores = "any"' > "$TEST_DIR/settings.toml"
{ cat "$BINARY"; echo next; } > "$TEST_DIR/next"
NEXT=$(short_checksum "$TEST_DIR/next")

# use_uutils HOST: replaces every one of GNU's coreutils, as on Ubuntu 26.04.
use_uutils() {
	scp -q -F "$TEST_DIR/ssh.conf" -O "$UUTILS" "root@10.99.0.1$1:/usr/lib/coreutils"
	on_host "$TEST_DIR" "$1" 'for name in $(/usr/lib/coreutils --list); do
			[ ! -e "/usr/bin/$name" ] || /usr/lib/coreutils ln -sf /usr/lib/coreutils "/usr/bin/$name"
		done; date --version | grep uutils'
}

# binary_on HOST: prints the path of the binary that the host's node would start with.
binary_on() { on_host "$TEST_DIR" "$1" 'realpath /opt/ticketing/current/ticketing'; }

begin_case 'a cloud image that refuses root is quoted, with the remedy'
hint='Please login as the user \"ubuntu\" rather than the user \"root\".'
echo "command=\"echo '$hint';echo;sleep 10;exit 142\" $(< "$TEST_DIR/key.pub")" > "$TEST_DIR/cloud.pub"
scp -q -F "$TEST_DIR/ssh.conf" -O "$TEST_DIR/cloud.pub" root@10.99.0.12:/etc/ssh
start_other_sshd "$TEST_DIR" 2 2201 -o AuthorizedKeysFile=/etc/ssh/cloud.pub
grep -v '^User ' "$TEST_DIR/ssh.conf" > "$TEST_DIR/root.conf"
sed 's/ ssh.conf/ root.conf/; 3s/$/ port=2201/' "$INVENTORY" > "$TEST_DIR/cloud.inventory"
INVENTORY=$TEST_DIR/cloud.inventory expect_exit 2 operate deploy
expect_output 'slot 2 (10.99.0.12): the login as root ran no command, and replied: Please login as the user "ubuntu"'
expect_output 'set user='

begin_case 'a sudo that needs a terminal is quoted, with the remedy'
on_host "$TEST_DIR" 1 'echo Defaults requiretty > /etc/sudoers.d/tty'
expect_exit 2 operate deploy
expect_output 'you must have a tty to run sudo; give deployer passwordless sudo without requiretty'
on_host "$TEST_DIR" 1 'rm /etc/sudoers.d/tty'

begin_case 'uutils, tcsh, and an operator with uutils and a noexec temporary directory'
use_uutils 0
use_uutils 3
on_host "$TEST_DIR" 1 'usermod --shell /usr/bin/tcsh deployer; printf "echo Hello from tcsh\nset echo\n" > ~deployer/.tcshrc'
on_host "$TEST_DIR" 2 'echo Defaults log_input, use_pty, umask=077, umask_override > /etc/sudoers.d/strict'
mkdir "$TEST_DIR"/{noexec,uutils}
mount -t tmpfs -o noexec tmpfs "$TEST_DIR/noexec"
for name in $("$UUTILS" --list); do ln -s "$UUTILS" "$TEST_DIR/uutils/$name"; done
operate_from_laptop() { TMPDIR=$TEST_DIR/noexec PATH=$TEST_DIR/uutils:$PATH operate "$@"; }
expect_exit 0 operate_from_laptop deploy DRY_RUN=1
expect_exit 0 operate_from_laptop deploy
"$BINARY" lock probe --config "$INVENTORY.cluster/client/client.toml" -- true
expect_exit 0 operate_from_laptop deploy
expect_output 'nothing to change'
long_dir=$TEST_DIR/$(printf '50%%-done-%080d' 0)
mkdir "$long_dir"
TMPDIR=$long_dir expect_exit 0 operate cluster-status
expect_exit 0 operate_from_laptop cluster-status
! grep -E 'Welcome|Hello|Authorized' "$TEST_DIR/output" || fail "the output has a login's noise"
expect_exit 0 operate_from_laptop upgrade BINARY="$TEST_DIR/next"
expect_version "$NEXT"
on_host "$TEST_DIR" 2 'ls /var/log/sudo-io/00' > /dev/null || fail 'sudo has logged no output'

begin_case 'a binary is downloaded whole through sudo, and installed with uutils'
on_host "$TEST_DIR" 3 'chmod 755 /var/lib/ticketing; touch /var/lib/ticketing/of-another-program'
expect_exit 0 operate_from_laptop replace-node SLOT=0 HOST=10.99.0.13
[[ $(on_host "$TEST_DIR" 3 'stat -c "%U %a" /var/lib/ticketing') == 'root 755' ]] || fail 'a shared directory was taken over'
! grep -E 'warning: .*(download|checksum)' "$TEST_DIR/output" || fail 'a download has failed'

begin_case 'a missing or damaged binary is reported and reinstalled'
path=$(binary_on 3)
on_host "$TEST_DIR" 3 "systemctl stop ticketing; truncate -s 1M $path"
on_host "$TEST_DIR" 1 'rm -r /opt/ticketing'
expect_exit 2 operate cluster-status
expect_output 'slot 0 (10.99.0.13) would not start again'
expect_output 'slot 1 (10.99.0.11) would not start again'
expect_exit 0 operate deploy
on_host "$TEST_DIR" 2 "chmod -x $path"
expect_exit 0 operate rolling-restart
expect_output 'slot 2 (10.99.0.12): copy the binary'
for host in 1 2 3; do
	on_host "$TEST_DIR" "$host" "sha256sum < $path" | grep -q "^$NEXT" || fail "host $host lacks its binary"
done

begin_case 'the lock keeps a second operator out, and one who has lost it is told who came next'
start_and_suspend upgrade BINARY="$BINARY"
expect_exit 2 operate rollback
expect_output 'another deployment, restart or replacement is running, by '
expect_output 'with make upgrade; wait'
end_leases 0 1 2 3
expect_exit 0 operate rollback
kill -CONT -- "-$SUSPENDED"
! wait "$SUSPENDED" || fail 'the first operator went on'
cp "$TEST_DIR/suspended" "$TEST_DIR/output"
expect_output 'and a later command has run there, by '
expect_output 'with make rollback'
! grep rerun "$TEST_DIR/output" || fail 'the first operator is told to repeat the upgrade'
expect_exit 0 operate cluster-status
