#!/usr/bin/env bash
# Boots a test host with its own systemd and sshd, on an overlay of ROOT_FS or this machine's root file system. Runs
# as PID 1 in new namespaces.
# Usage: boot.sh DIR ADDRESS KEY IPV6_ADDRESS
set -euo pipefail
dir=$1 address=$2 key=$3 address6=$4
root=$dir/root

mkdir -p "$dir/layer" "$dir/work" "$dir/disk" "$root"
mount -t overlay overlay -o "lowerdir=${ROOT_FS:-/},upperdir=$dir/layer,workdir=$dir/work" "$root"
mount -t proc proc "$root/proc"
# Read-only, so that the test host cannot change this machine's sysctls.
mount -o bind,ro "$root/proc/sys" "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
for place in dev run tmp; do mount -t tmpfs tmpfs "$root/$place"; done
mkdir "$root/dev/pts" "$root/dev/shm"
for device in null zero full random urandom tty; do cp -a "/dev/$device" "$root/dev/"; done
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"

# The data directory needs a real file system, not the overlay.
rm -rf "$root"/{opt,usr/share}/ticketing "$root"/etc/ticketing* "$root"/usr/{,local/}bin/ticketing "$root/var/lib/ticketing"
mkdir -p "$root/var/lib/ticketing"
mount --bind "$dir/disk" "$root/var/lib/ticketing"

# Disable the services inherited from this machine.
rm -rf "$root"/etc/systemd/system/*.wants "$root"/etc/systemd/system/ticketing.service
# A container's image has this file, which keeps packages from starting their services.
rm -f "$root/usr/sbin/policy-rc.d"
# Bash reads this for every ssh command, and a developer's version managers can take a second each time.
rm -f "$root/root/.bashrc"
sed -i '/^ticketing:/d' "$root"/etc/passwd "$root"/etc/group "$root"/etc/shadow "$root"/etc/gshadow
basename "$dir" > "$root/etc/hostname"
echo "127.0.0.1 localhost $(basename "$dir")" > "$root/etc/hosts"
cat /etc/hosts >> "$root/etc/hosts"
# Host 0 maps its own name to loopback, as Debian's installer does.
[[ $dir != */host-0 ]] || sed -i "s/^$address /127.0.1.1 /" "$root/etc/hosts"
tr -d - < /proc/sys/kernel/random/uuid > "$root/etc/machine-id"
cp "$key.pub" "$root/etc/ssh/test-key.pub"
ssh-keygen -q -t ed25519 -N '' -f "$root/etc/ssh/test-host-key"
# Deployments log in as this user, whose login is not clean. Root's is, for the tests' own commands.
chroot "$root" useradd --create-home --password '*' --shell /bin/bash deployer
cat > "$root/home/deployer/.bashrc" <<'END'
echo 'Welcome!'
printf 'Updates are available.'
echo 'bash: warning: setlocale: LC_ALL: cannot change locale' >&2
END
echo 'Authorized use only.' > "$root/etc/ssh/banner"
echo 'deployer ALL=(ALL) NOPASSWD: ALL' > "$root/etc/sudoers.d/deployer"
# As on RHEL.
echo 'Defaults secure_path = /sbin:/bin:/usr/sbin:/usr/bin' >> "$root/etc/sudoers.d/deployer"
echo 'Defaults log_output, !compress_io' >> "$root/etc/sudoers.d/deployer"
cat > "$root/etc/ssh/test.conf" <<END
ListenAddress $address:2200
ListenAddress $address:2222
ListenAddress [$address6]:2200
Banner /etc/ssh/banner
HostKey /etc/ssh/test-host-key
AuthorizedKeysFile /etc/ssh/test-key.pub
PermitRootLogin yes
StrictModes no
PasswordAuthentication no
UsePAM no
END
cat > "$root/etc/systemd/system/test-ssh.service" <<'END'
[Service]
RuntimeDirectory=sshd
ExecStart=/usr/sbin/sshd -D -e -f /etc/ssh/test.conf
END
cat > "$root/etc/systemd/system/test.target" <<'END'
[Unit]
Requires=basic.target
Wants=test-ssh.service
After=basic.target
END

ip link set lo up
until ip link show eth0 > /dev/null 2>&1; do sleep 0.05; done
ip address add "$address/24" dev eth0
ip address add "$address6/64" dev eth0 nodad
ip link set eth0 up
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot "$root" \
	/lib/systemd/systemd --unit=test.target --log-target=journal
