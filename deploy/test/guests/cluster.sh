# shellcheck shell=bash
# Three guests on each of the KERNELS.

for kernel in $KERNELS; do
	begin_case "on Linux $kernel, the package and the guide make a cluster"
	cut_power
	for host in 0 1 2; do create_guest "$host" "$kernel"; power_on "$host"; done
	await_guests
	form_cluster

	begin_case 'it keeps its locks, fencing tokens and room numbers through a power cut'
	# With -snapshot, the disks will lose all later writes at the next power cut.
	expect_survives_power_cut -snapshot
done

begin_case 'those checks fail on disks that lose acknowledged writes'
power_cycle
expect_exit 1 expect_lock_kept after
expect_output 'the lock was lost'
expect_exit 1 expect_number_kept after
expect_output 'a number was issued twice'
