# shellcheck shell=bash
# The fault tests on each of the KERNELS. TEST_PROGRAMS is a directory with their binaries.

# Holds a write of the node in a suspended device, and kills the node. Runs in the guest.
kill_during_write() {
	local serve=(ticketing serve --config small.toml) pid
	local lock=(ticketing lock --connect 127.0.0.1:5225 --wait 120)
	export TICKETING_TEST_OVERRIDES=1
	printf '%s\n' 'mode = "single"' 'listen = "127.0.0.1:5225"' 'data_dir = "/mnt/data"' \
		'log = { segment_bytes = 1048576, retired_segments_max = 2 }' > small.toml
	modprobe --all loop dm_mod
	truncate --size 2G disk
	dmsetup create held --noudevsync --table "0 4194304 linear $(losetup --find --show disk) 0"
	mkfs.ext4 -q /dev/dm-0
	# Without lazytime, the write would wait for the journal before it reaches the device.
	mount -o noatime,lazytime /dev/dm-0 /mnt
	"${serve[@]}" > first.log 2>&1 &
	pid=$!
	"${lock[@]}" before -- true || { cat first.log; exit 1; }
	! grep 'using write and fdatasync' first.log || exit
	# Let the node finish preallocating, so that no other thread waits for the disk.
	until size=$(du -s /mnt); sleep 5; [[ $(du -s /mnt) == "$size" ]]; do :; done
	dmsetup suspend held --nolockfs --noudevsync
	! timeout --signal KILL 10 "${lock[@]}" during -- true || exit
	kill -KILL "$pid"
	sleep 5
	# The killed process still has its port.
	! timeout 120 ticketing serve --data-dir /mnt/data --listen 127.0.0.1:0 || exit
	dmsetup resume held --noudevsync
	wait
	"${serve[@]}" &
	"${lock[@]}" after -- true
	kill $!
	wait $!
	ticketing log verify /mnt/data
	ticketing log dump /mnt/data --key during | grep grant
}

cp "$BINARY" "$TEST_PROGRAMS"
cp "$LOADGEN" "$TEST_PROGRAMS/loadgen"
for kernel in $KERNELS; do
	begin_case "on Linux $kernel, a node does not start while a write of its killed predecessor is in flight"
	create_guest 0 "$kernel"
	power_on 0 -m 2G -virtfs "local,path=$TEST_PROGRAMS,mount_tag=programs,security_model=none,readonly=on"
	await_guests
	guest 0 'mount -t 9p -o trans=virtio,msize=262144 programs /media; cp /media/* /usr/local/bin; modprobe fuse'
	expect_exit 0 guest 0 "$(declare -f kill_during_write); kill_during_write"
	grep -qE 'is still in flight|in use by another process' "$TEST_DIR/output" || fail 'the start failed for another reason'

	begin_case 'torn writes and failed syncs'
	guest 0 'ROUNDS=10 ticketing-powercut /usr/local/bin/ticketing'

	begin_case 'crashes, full disks and damaged files'
	# The disk_errors tests compile a preload library, and the guest has no compiler.
	guest 0 'server-tests --test-threads 1 --include-ignored --skip ::bounds_ --skip ::disk_errors durability::'

	begin_case 'killed, frozen and partitioned nodes'
	guest 0 'cluster-tests failover --rounds 2 --faults kill,freeze,partition --no-bounds; cluster-tests chaos --seconds 30'
	cut_power
done
