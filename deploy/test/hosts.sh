# shellcheck shell=bash
# Test hosts on a private network. They live in the calling script's namespaces and exit with it. The caller sets
# GROUP (the parent cgroup) and TESTS (this directory).

BOOT_TIMEOUT_S=30
CONNECT_TIMEOUT_S=5
COMMAND_TIMEOUT_S=120

# start_network DIR COUNT: host K is host-K.test, 10.99.0.1K and fd99::1K, reachable with DIR/ssh.conf.
start_network() {
	local dir=$1 host
	ssh-keygen -q -t ed25519 -N '' -f "$dir/key"
	cat > "$dir/ssh.conf" <<-END
		Host *
		IdentityFile $dir/key
		IdentitiesOnly yes
		UserKnownHostsFile $dir/known
		StrictHostKeyChecking accept-new
		# The post-quantum default costs several times the CPU time, and a suite connects hundreds of times.
		KexAlgorithms curve25519-sha256
	END
	for ((host = 0; host < $2; host++)); do echo "10.99.0.1$host host-$host.test locks-$host.test"; done > "$dir/hosts"
	mount --bind "$dir/hosts" /etc/hosts
	ip link set lo up
	ip link add hosts type bridge
	ip address add 10.99.0.1/24 dev hosts
	ip address add fd99::1/64 dev hosts nodad
	ip link set hosts up
}

# start_hosts DIR COUNT: DIR must be on ext4 or XFS. Only the ssh config has their port and their user.
start_hosts() {
	local dir=$1 host address pid deadline=$((SECONDS + BOOT_TIMEOUT_S))
	printf '%s\n' 'Port 2200' 'User deployer' 'LogLevel ERROR' >> "$dir/ssh.conf"
	mkdir "$dir/cgroup"
	mount -t cgroup2 cgroup2 "$dir/cgroup"
	for ((host = 0; host < $2; host++)); do
		address=10.99.0.1$host
		mkdir -p "$dir/host-$host"
		start_host "$dir" "$host" "$address" &
		until pid=$(cat "$dir/host-$host/pid" 2> /dev/null) && [[ -n $pid ]]; do sleep 0.05; done
		ip link add "host-$host" type veth peer name eth0 netns "$pid"
		ip link set "host-$host" master hosts up
	done
	for ((host = 0; host < $2; host++)); do
		until on_host "$dir" "$host" true 2> "$dir/stderr"; do
			((SECONDS < deadline)) || { cat "$dir/stderr" "$dir/host-$host/log" >&2; return 1; }
			sleep 0.5
		done
	done
}

# Each host gets its own root cgroup. The recorded pid identifies its network namespace.
start_host() {
	local group=$1/cgroup/$GROUP/host-$2
	mkdir -p "$group"
	echo "$BASHPID" > "$group/cgroup.procs"
	exec unshare --net --cgroup --uts --ipc --mount bash -c \
		'echo $$ > "$1/pid"; hostname "$2"; exec unshare --pid --fork --kill-child "$4/boot.sh" "$1" "$3" "$5" "$6"' \
		host "$1/host-$2" "host-$2" "$3" "$TESTS" "$1/key" "fd99::1$2" > "$1/host-$2/log" 2>&1 < /dev/null
}

# on_host DIR HOST COMMAND: runs COMMAND as root over ssh.
on_host() {
	timeout "$COMMAND_TIMEOUT_S" ssh -n -F "$1/ssh.conf" -o ConnectTimeout="$CONNECT_TIMEOUT_S" -o LogLevel=ERROR "root@10.99.0.1$2" "$3"
}

# start_other_sshd DIR HOST PORT [OPTION...]: as the unit sshd-PORT.
start_other_sshd() {
	on_host "$1" "$2" "systemd-run --quiet --unit=sshd-$3 /usr/sbin/sshd -D -f /etc/ssh/test.conf -o ListenAddress=10.99.0.1$2:$3 ${*:4}"
	until (: < "/dev/tcp/10.99.0.1$2/$3") 2> /dev/null; do sleep 0.05; done
}
