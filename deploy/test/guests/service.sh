# shellcheck shell=bash
# The package's service on a large machine. CPUs 2K and 2K+1 share a core, and CPUs 8 to 15 are the second socket.

# With a thread per CPU, QEMU 7.2 can run stale code while the kernel patches itself, which crashes the guest.
TOPOLOGY=(-accel 'tcg,thread=single' -m 2G -smp '16,sockets=2,cores=4,threads=2'
	-object 'memory-backend-ram,id=low,size=1G' -numa 'node,cpus=0-7,memdev=low'
	-object 'memory-backend-ram,id=high,size=1G' -numa 'node,cpus=8-15,memdev=high')

# restart_with SETTING...: adds these to the package's config.
restart_with() {
	guest 0 "printf '%s\n' '' ${*@Q} | cat /usr/share/ticketing/ticketing.toml - > $CONFIG
		systemctl restart ticketing; $TAKE_LOCK"
}

# has_placement FILTER: the threads run where `status` says, and jq's FILTER holds for the placement.
has_placement() {
	guest 0 'ticketing status --json || true' > "$TEST_DIR/status"
	guest 0 'cd /proc/$(systemctl show --property MainPID --value ticketing)/task
		sed -n "s/^\(Name\|Cpus_allowed_list\):\t//p" */status | paste - -' > "$TEST_DIR/threads" || return
	# jq 1.6 succeeds on empty input.
	jq -c .placement "$TEST_DIR/status" | grep . || return
	jq -e --rawfile threads "$TEST_DIR/threads" '
		def cpus: [split(",")[] | split("-") | map(tonumber) | range(first; last + 1)];
		[$threads | split("\n")[:-1][] | split("\t") | {name: first, cpus: last | cpus}] as $threads
		| .placement | [.executors[] | {name, cpus: [.cpu]}] as $pinned
		| $pinned - $threads == [] and ($threads - $pinned | map(.cpus) | unique) == [.helper_cpus]
		and all(.executors[]; .core == .cpu - .cpu % 2 and .numa_node == (.cpu / 8 | floor))
		and ('"$1)" "$TEST_DIR/status" || { cat "$TEST_DIR/threads"; return 1; }
}

# expect_refusal CODE TEXT
expect_refusal() { expect_exit "$1" guest 0 "ticketing check-config $CONFIG"; expect_output "$2"; }

main_pid() { guest 0 'systemctl show --property MainPID --value ticketing'; }

begin_case 'by default, the physical cores decide the number of shards'
create_guest 0 6.12
power_on 0 "${TOPOLOGY[@]}"
await_guests
install_package 0
eventually has_placement '.executors == [] and .helper_cpus == [range(16)]'
eventually guest 0 'ticketing status | grep "7 shards"'

begin_case 'pinned executors get their own cores, on one NUMA node if they fit'
restart_with 'cores = "pinned"'
eventually has_placement '.warnings == [] and .helper_cpus == [range(14)] and [.executors[].core] == [14, 12, 10, 8]'
restart_with 'cores = "pinned"' 'shards = 7'
eventually has_placement '[.executors[].core] | unique | length == 8'
restart_with 'cores = "pinned"' 'shards = 9'
eventually has_placement '.warnings != [] and ([.executors[].core] | indices(first) == [0])'

begin_case 'on isolated CPUs, the executors are pinned by default'
restart_with
set_drop_in 0 CPUAffinity=10-15
guest 0 sync
cut_power
KERNEL_OPTIONS=isolcpus=10-15 power_on 0 "${TOPOLOGY[@]}"
await_guests
eventually has_placement '[.executors[].cpu] == [15, 13, 11]'

begin_case "an upgrade checks the config with the service's CPUs and limits, not the shell's"
restart_with 'cores = [11, 13, 15]'
node=$(main_pid)
guest 0 "ulimit -l 64; ticketing check-config $CONFIG; dpkg --install ticketing_*.deb; $TAKE_LOCK"
[[ $(main_pid) != "$node" ]] || fail 'the node was not restarted'
eventually has_placement '[.executors[].cpu] == [11, 13, 15]'

begin_case 'check-config finds what would stop only the service'
restart_with
node=$(main_pid)
while read -r code text setting; do
	set_drop_in 0 "$setting"
	expect_refusal "$code" "$text"
done <<'END'
10 LimitMEMLOCK LimitMEMLOCK=64K
10 TasksMax TasksMax=12
10 io_uring_setup SystemCallFilter=~io_uring_setup
12 Read-only ReadOnlyPaths=/var/lib/ticketing/data
1 journalctl User=missing
END
set_drop_in 0 ExecStart= "ExecStart=prlimit --memlock=65536 /usr/bin/ticketing serve --config $CONFIG"
expect_refusal 10 LimitMEMLOCK
expect_exit 10 guest 0 "cp $CONFIG $CONFIG.new; ticketing check-config $CONFIG.new"
set_drop_in 0
expect_exit 1 guest 0 "sudo -u ticketing ticketing check-config $CONFIG"
expect_output 'use sudo'
guest 0 "sed -i s/:5225/:522/ $CONFIG"
expect_refusal 11 CAP_NET_BIND_SERVICE
guest 0 "sed -i s/:522/:5225/ $CONFIG; cp /usr/bin/ticketing .; ./ticketing check-config $CONFIG
	! systemctl list-units --all | grep ticketing-check || exit; ! ls /run /run/systemd/system | grep ticketing-check"

begin_case 'with io_uring disabled, as on RHEL 9, an upgrade leaves the node running, and a start names the remedy'
expect_exit 1 guest 0 'echo 2 > /proc/sys/kernel/io_uring_disabled; dpkg --install ticketing_*.deb'
expect_output 'kernel.io_uring_disabled=0'
[[ $(main_pid) == "$node" ]] || fail 'the node was stopped'
guest 0 'systemctl restart ticketing'
eventually guest 0 'journalctl -u ticketing | grep kernel.io_uring_disabled=0'
