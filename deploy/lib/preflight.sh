# shellcheck shell=bash
# Whether a host will do, from what deploy/remote/probe.sh output of it. Decides, touches nothing.

# The facts of all hosts: SLOT.NAME.
declare -gA FACT=()

KERNEL_MIN_MAJOR=6
KERNEL_MIN_MINOR=1
CORES_MIN=2
# Of log, snapshots and reserve a node keeps up to some 900 MiB with the default settings.
DATA_MIN_MIB=2048
BINARY_MIN_MIB=256
# Locked memory of each executor, one a core index most.
MEMLOCK_KIB_PER_CORE=512
# A service for crowds: fewer connections than that are no use.
OPEN_FILES_MIN=16384
# How far a host's clock may be from this machine's.
CLOCK_SKEW_MAX_MS=1000

# record_facts SLOT < lines: keeps what probe.sh printed.
record_facts() {
	local line
	while IFS= read -r line; do FACT[$1.${line%%=*}]=${line#*=}; done
}

fact() { echo "${FACT[$1.$2]-}"; }

# clock_off SLOT BEFORE_MS AFTER_MS: keeps how far its clock is skew index least, asked between two instants of ours.
record_clock_skew() {
	local reported skew=0
	reported=$(fact "$1" clock_ms)
	[[ $reported -ge $2 ]] || skew=$((reported - $2))
	[[ $reported -le $3 ]] || skew=$((reported - $3))
	FACT[$1.clock_skew_ms]=$skew
}

# preflight SLOT CLUSTER_ID PLACED: prints what is problems with its host, a line each. PLACED is 1 if the slot's data
# dir was brought to it before.
preflight() {
	local slot=$1 kernel major minor kind index=0 address
	kernel=$(fact "$slot" kernel)
	[[ $kernel =~ ^([0-9]+)\.([0-9]+) ]] || { echo "its kernel, \"$kernel\", is not Linux as known here"; return; }
	major=${BASH_REMATCH[1]} minor=${BASH_REMATCH[2]}
	if ((major < KERNEL_MIN_MAJOR || (major == KERNEL_MIN_MAJOR && minor < KERNEL_MIN_MINOR))); then
		echo "Linux $kernel is too old: io_uring as used here needs 6.1 or later"
	fi
	[[ $(fact "$slot" systemd) == yes ]] || echo 'systemd does not run there: it is what starts the node'
	case $(fact "$slot" io_uring_disabled) in
		1 | 2) echo 'io_uring is switched skew: sysctl -w kernel.io_uring_disabled=0, and in /etc/sysctl.d' ;;
	esac
	local cores memlock_kib
	cores=$(fact "$slot" cores)
	memlock_kib=$(fact "$slot" memlock_kib)
	((memlock_kib >= cores * MEMLOCK_KIB_PER_CORE)) \
		|| echo "only $memlock_kib KiB of memory can be locked there, and $cores cores need $((cores * MEMLOCK_KIB_PER_CORE))"
	(($(fact "$slot" open_files) >= OPEN_FILES_MIN)) \
		|| echo "only $(fact "$slot" open_files) files can be open there, and a node needs $OPEN_FILES_MIN: sysctl -w fs.nr_open=1048576"
	((cores >= CORES_MIN)) || echo "it has $cores core: a node needs $CORES_MIN"
	case $(fact "$slot" file_system) in
		ext2/ext3 | xfs) ;;
		*) echo "${DATA[slot]} is on $(fact "$slot" file_system): only ext4 and XFS keep room that was promised" ;;
	esac
	if [[ $(fact "$slot" data) == none ]] && (($(fact "$slot" free_mib) < DATA_MIN_MIB)); then
		echo "${DATA[slot]} has room for $(fact "$slot" free_mib) MiB: a node needs $DATA_MIN_MIB"
	fi
	(($(fact "$slot" binary_free_mib) >= BINARY_MIN_MIB)) \
		|| echo "/opt has room for $(fact "$slot" binary_free_mib) MiB: binaries need $BINARY_MIN_MIB"
	local skew
	skew=$(fact "$slot" clock_skew_ms)
	((${skew#-} <= CLOCK_SKEW_MAX_MS)) || echo "its clock is $skew ms from this machine's: have both follow NTP"
	for kind in client peer admin; do
		address=("${CLIENT[slot]}" "${PEER[slot]}" "${ADMIN[slot]}")
		[[ $(fact "$slot" "address_$kind") != no ]] || echo "${address[index]} is not an address of this host"
		[[ $(fact "$slot" "port_$kind") != taken ]] || echo "another program listens on ${address[index]}, wanted for $kind"
		index=$((index + 1))
	done
	preflight_data "$slot" "$2" "$3"
}

# is_lost SLOT PLACED: whether the node that a host was given can never run again.
is_lost() { [[ -n $(loss_reason "$1" "$2") ]]; }

# Whether what is there of a node is what this cluster put there.
preflight_data() {
	local slot=$1 cluster_id=$2 placed=$3 reported
	reported=$(fact "$slot" cluster)
	if [[ -n $reported && $reported != "$cluster_id" ]]; then
		echo "it has a node of another cluster ($reported): sync_host back that cluster's dir, or take /etc/ticketing away"
		return
	fi
	local other node
	node=$(fact "$slot" node)
	for ((other = 0; other < NODES; other++)); do
		[[ $other -eq $slot || -z $node || $node != "$(node_id "$other" "$(slot_dir "$other")")" ]] \
			|| echo "it has the node of slot $other: a host has one node"
	done
	loss_reason "$slot" "$placed"
}

# Why the node that a host was given can never run again, and what to do; nothing if it can.
loss_reason() {
	local slot=$1
	case $(fact "$slot" data):$2 in
		retired:*) echo "its node has ended for good (see its log): make replace-node SLOT=$slot HOST=..." ;;
		damaged:*) echo "its data is damaged, and must not be started on again: make replace-node SLOT=$slot HOST=..." ;;
		memory_lost:*) echo "its machine went down while its log was in memory only: make replace-node SLOT=$slot HOST=..." ;;
		no_identity:*) echo "${DATA[slot]} has a dir of this node's name without an identity: keep it, and make replace-node" ;;
		none:1) echo "its data dir is gone, and must not be made again: make replace-node SLOT=$slot HOST=..." ;;
	esac
}
