# shellcheck shell=bash
# Test hosts with their own kernels: QEMU guests on the network of hosts.sh, from the IMAGES of images.sh.

GUEST_BOOT_TIMEOUT_S=600
# Emulation makes every command slow.
CONNECT_TIMEOUT_S=60 COMMAND_TIMEOUT_S=900
printf '%s\n' 'KexAlgorithms curve25519-sha256' 'LogLevel ERROR' \
	'ControlMaster auto' 'ControlPersist yes' "ControlPath $TEST_DIR/ssh-%h" >> "$TEST_DIR/ssh.conf"
# With randomized addresses, QEMU translates the shared libraries again for every process.
FASTER_EMULATION='norandmaps init_on_alloc=0 mitigations=off cryptomgr.notests'
GUEST_PIDS=() GUEST_KERNELS=()

# guest HOST COMMANDS
guest() { on_host "$TEST_DIR" "$1" "set -e; export DEBIAN_FRONTEND=noninteractive; $2"; }

# upload HOST FILE...: copies the files to root's home directory.
upload() { scp -qrO -F "$TEST_DIR/ssh.conf" "${@:2}" "root@10.99.0.1$1:"; }

# create_guest HOST KERNEL: gives the host a new disk.
create_guest() {
	local dir=$TEST_DIR/host-$1
	GUEST_KERNELS[$1]=$2
	[[ -d $dir ]] || { ip tuntap add "host-$1" mode tap; ip link set "host-$1" master hosts up; }
	rm -rf "$dir" "$TEST_DIR/known"
	mkdir "$dir"
	cp -rL "$IMAGES/$2"/{disk,initramfs} "$dir"
	cp "$TEST_DIR"/{key.pub,hosts} "$dir/initramfs"
	cp "$TESTS/guests/init.sh" "$dir/initramfs/init"
	(cd "$dir/initramfs" && find . | cpio --quiet --create --format newc > ../initrd)
}

# power_on HOST [QEMU_OPTION...]: KERNEL_OPTIONS extends the kernel's command line.
power_on() {
	local dir=$TEST_DIR/host-$1 image=$IMAGES/${GUEST_KERNELS[$1]} console=ttyS0
	local qemu=(qemu-system-x86_64 -machine q35 -cpu Westmere)
	[[ ${GUEST_KERNELS[$1]} != *arm64* ]] || qemu=(qemu-system-aarch64 -machine virt -cpu neoverse-n1) console=ttyAMA0
	# This machine's page cache outlasts QEMU, so it can stand for the disk (cache=unsafe).
	"${qemu[@]}" -nodefaults -display none -no-reboot -m 1G -serial "file:$dir/log" \
		-kernel "$image/vmlinuz" -initrd "$dir/initrd" -append "console=$console quiet panic=-1 no_timer_check \
			$FASTER_EMULATION systemd.mask=getty.target systemd.mask=timers.target host=$1 ${KERNEL_OPTIONS-}" \
		-drive "file=$dir/disk,format=raw,if=virtio,cache=unsafe" -device virtio-rng-pci \
		-virtfs "local,path=$image/lib/modules,mount_tag=modules,security_model=none,readonly=on" \
		-netdev "tap,id=net,ifname=host-$1,script=no,downscript=no" \
		-device "virtio-net-pci,netdev=net,mac=52:54:00:00:00:1$1,romfile=" "${@:2}" &
	GUEST_PIDS[$1]=$!
}

# Waits for the guests that are powered on, and checks their kernels.
await_guests() {
	local host deadline=$((SECONDS + GUEST_BOOT_TIMEOUT_S))
	for host in "${!GUEST_PIDS[@]}"; do
		until guest "$host" true 2> "$TEST_DIR/stderr"; do
			if ((SECONDS > deadline)) || ! kill -0 "${GUEST_PIDS[host]}"; then
				fail "host $host did not boot: $(cat "$TEST_DIR/stderr" "$TEST_DIR/host-$host/log")"
			fi
			sleep 1
		done
		expect_exit 0 guest "$host" 'echo "$(uname -srvm), $(getconf PAGESIZE)-byte pages, $(stat -fc %T /sys/fs/cgroup)"'
		expect_output "Linux ${GUEST_KERNELS[host]%%-*}."
		expect_output cgroup2fs
	done
}

# Stops all guests at once. They lose their page caches and the writes in flight.
cut_power() {
	((${#GUEST_PIDS[@]})) || return 0
	kill -KILL "${GUEST_PIDS[@]}"
	wait "${GUEST_PIDS[@]}" 2> /dev/null || true
	GUEST_PIDS=()
	rm -f "$TEST_DIR"/ssh-*
}
