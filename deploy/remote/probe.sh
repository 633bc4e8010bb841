#!/usr/bin/env bash
# Prints facts about this host as NAME=VALUE lines, without changing it.
# Usage: probe.sh SERVICE DATA NODE_DIR KIND=ADDRESS... (NODE_DIR is relative to DATA; the rest are listen addresses)
set -euo pipefail
service=$1 data=$2 node_dir=$3 listeners=("${@:4}")
# The limit requested in ticketing.service.
OPEN_FILES=262144
# ExecMainCode after a normal exit. Otherwise ExecMainStatus is a signal number, not an exit code.
CLD_EXITED=1

first_line() { local line=''; [[ ! -r $1 ]] || IFS= read -r line < "$1" || true; echo "$line"; }

existing_ancestor() { local path=$1; while [[ ! -d $path ]]; do path=$(dirname "$path"); done; echo "$path"; }

# Formats an IPv4 address and port as in /proc/net/tcp.
in_hex() {
	local a b c d
	IFS=. read -r a b c d <<< "${1%:*}"
	printf '%02X%02X%02X%02X:%04X' "$d" "$c" "$b" "$a" "${1##*:}"
}

# Prints `free`, `ours` (the node listens on the address) or `taken`. Wildcard listeners count too.
port() {
	local address=$1 number local_address state inode rest found=free wanted=''
	number=$(printf '%04X' "${address##*:}")
	[[ $address == \[* || $address == 0.0.0.0:* ]] || wanted=$(in_hex "$address")
	while read -r _ local_address _ state _ _ _ _ _ inode rest; do
		[[ $state == 0A && $local_address == *:"$number" ]] || continue
		[[ -z $wanted || $local_address == *"$wanted" || $local_address =~ ^0+: ]] || continue
		[[ " $sockets " == *" socket:[$inode] "* ]] || { echo taken; return; }
		found=ours
	done < <(cat /proc/net/tcp /proc/net/tcp6 2> /dev/null)
	echo "$found"
}

# Prints whether an IPv4 address is assigned to this host. IPv6 and loopback addresses are not checked.
has_address() {
	local ip=${1%:*} line last=''
	[[ $1 != \[* && $ip != 127.* ]] || { echo yes; return; }
	while read -r line; do
		[[ $line != '/32 host LOCAL' || $last != "|-- $ip" ]] || { echo yes; return; }
		last=$line
	done < /proc/net/fib_trie
	echo no
}

# Replaces a host name with one of this host's addresses, preferring IPv4 as the server does. Fails if there is none.
resolve() {
	local ip
	[[ ! $1 =~ ^(\[|[0-9.]+:) ]] || { echo "$1"; return; }
	while read -r ip; do
		[[ $(has_address "$ip:0") == no ]] || { echo "$ip:${1##*:}"; return; }
	done < <(getent ahosts "${1%:*}" | sed 's/ .*//; s/.*:.*/[&]/' | LC_ALL=C sort -u)
	return 1
}

echo "clock_ms=$(date +%s%3N)"
echo "io_uring_disabled=$(first_line /proc/sys/kernel/io_uring_disabled)"
if [[ -d /run/systemd/system ]]; then echo systemd=yes; else echo systemd=no; fi
# If a limit cannot be raised as far as the unit requests, systemd uses the hard limit.
if (ulimit -n "$OPEN_FILES") 2> /dev/null; then echo "open_files=$OPEN_FILES"; else echo "open_files=$(ulimit -Hn)"; fi
echo "file_system=$(stat -f -c %T "$(existing_ancestor "$data")")"
echo "free_mib=$(df --output=avail -B1M "$(existing_ancestor "$data")" | tail -n 1 | tr -d ' ')"
echo "binary_free_mib=$(df --output=avail -B1M "$(existing_ancestor /opt/ticketing)" | tail -n 1 | tr -d ' ')"

unit() { systemctl show --property "$1" --value "$service.service" 2> /dev/null || true; }
pid=$(unit MainPID)
sockets=''
[[ ${pid:-0} -eq 0 ]] || sockets=$(for file in /proc/"$pid"/fd/*; do readlink "$file" || true; done | tr '\n' ' ')
for listener in "${listeners[@]}"; do
	kind=${listener%%=*}
	address=$(resolve "${listener#*=}") || { echo "address_$kind=no"; continue; }
	echo "port_$kind=$(port "$address")"
	echo "address_$kind=$(has_address "$address")"
done
echo "active=$(systemctl is-active "$service.service" 2> /dev/null || true)"
echo "enabled=$(systemctl is-enabled "$service.service" 2> /dev/null || true)"
running=''
[[ ${pid:-0} -eq 0 ]] || running=$(readlink "/proc/$pid/exe" || true)
echo "running=$running"
echo "command_line=$(tr '\0' ' ' 2> /dev/null < "/proc/${pid:-0}/cmdline" || true)"
link=current
[[ $service == ticketing ]] || link=gateway
echo "current=$(readlink "/opt/ticketing/$link" || true)"
# Where /usr is read-only, /usr/local is usually writable.
command=/usr/bin/ticketing
[[ -w /usr/bin ]] || command=/usr/local/bin/ticketing
echo "command=$(readlink "$command" || true)"
other=''
for file in /usr/{,local/}bin/ticketing; do [[ ! -e $file || $(readlink "$file") == /opt/ticketing/* ]] || other=$file; done
echo "other_command=$other"
echo "curl=$(command -v curl || true)"
echo "tar=$(command -v tar || true)"
echo "options_file=$(grep -lsE '^[^#;]*\bOPTIONS=' "/etc/systemd/system/$service.service.d"/*.conf | head -n 1 || true)"
echo "identity=$(sed -n 's/^identity = "\(.*\)"/\1/p' "/etc/$service/client.toml" 2> /dev/null || true)"
echo "previous=$(readlink /opt/ticketing/previous || true)"

echo "package=$(dpkg-query --show --showformat '${db:Status-Status}' ticketing 2> /dev/null || true)"
if id "$service" > /dev/null 2>&1; then echo user=yes; else echo user=no; fi
for file in "/etc/$service"/* "/etc/systemd/system/$service.service" /opt/ticketing/{shared.tar,versions/*/ticketing}; do
	[[ -f $file ]] || continue
	sum=$(sha256sum "$file")
	echo "file $file=${sum%% *} $(stat -c '%a %U' "$file")"
done
cluster='' node='' settings=''
if [[ -f /etc/ticketing/ticketing.toml ]]; then
	cluster=unknown
	# Excludes the settings that a config reload applies.
	settings=$(sed '/^previous_/d; /^credentials_file/d' /etc/ticketing/ticketing.toml | sha256sum)
	[[ ! $(head -n 1 /etc/ticketing/ticketing.toml) =~ Node\ ([0-9a-f]{32})\ of\ cluster\ ([0-9a-f]{32})\.\ Written ]] || {
		node=${BASH_REMATCH[1]} cluster=${BASH_REMATCH[2]}; }
fi
echo "cluster=$cluster"
echo "node=$node"
echo "settings=${settings%% *}"
# The data directory of a single node that has run here. Only a cluster node's has a `peers` file.
single=''
recorded=$(sed -n 's/.*"data_dir":"\([^"]*\)".*/\1/p' /etc/ticketing-state/last-start 2> /dev/null || true)
for dir in "$data" "$data/data" /var/lib/ticketing/data "$recorded"; do
	[[ ! -e $dir/identity || -e $dir/peers ]] || single=$dir
done
echo "single=$single"
dir=$data/$node_dir

# Prints the node's exit code, or nothing if it is running, was killed, or has not run since boot. The pid must
# match the lock file, because the unit's last process may have been an earlier node on this host.
exit_code() {
	[[ ${pid:-0} -ne 0 || $(unit ExecMainCode) != "$CLD_EXITED" || $(first_line "$dir/lock") != "$(unit ExecMainPID)" ]] \
		|| unit ExecMainStatus
}

# True if a machine crash lost the log of a node with memory durability, the only permanent cause of exit code 12.
# The message comes from raftlog/src/error.rs.
has_lost_memory() {
	journalctl --quiet --output cat "_SYSTEMD_INVOCATION_ID=$(unit InvocationID)" 2> /dev/null \
		| grep -F 'this node kept its log in memory only' > /dev/null
}

exit_code=$(exit_code)
if [[ -e $dir/retired ]]; then echo data=retired
elif [[ $exit_code == 13 ]]; then echo data=damaged
elif [[ $exit_code == 12 ]] && has_lost_memory; then echo data=memory_lost
elif [[ -e $dir/identity ]]; then echo data=present
elif [[ -e $dir ]]; then echo data=no_identity
else echo data=none; fi
