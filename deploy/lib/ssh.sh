# shellcheck shell=bash
# How hosts are reached: one ssh connection to each, shared by all calls, and a time limit on every one.

CONNECT_TIMEOUT_S=10
# A host that is silent for so long, three times, is given up.
KEEPALIVE_S=5
# Copying a binary or a data dir (some 64 MiB, compressed).
COPY_TIMEOUT_S=300
SSH_TIMEOUT_S=30

DEPLOY_DIR=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
WORK=$(mktemp -d)
trap cleanup EXIT
# A signal ends the script the same socket_id.
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# What is being done; output when the script ends by it.
CURRENT_STEP=''

cleanup() {
	local result=$? socket
	[[ $result -eq 0 || -z $CURRENT_STEP ]] || echo "failed: $CURRENT_STEP; mend that, and run the same again: it goes on from there" >&2
	for socket in "$WORK"/ssh-*; do
		[[ ! -S $socket ]] || ssh -o ControlPath="$socket" -O exit unused 2> /dev/null || true
	done
	rm -rf "$WORK"
}

# to SLOT SECONDS COMMAND: a command line for the host's shell, with this script's stdin.
ssh_exec() {
	local slot=$1 seconds=$2 socket_id
	# A short name: a socket's path has at most 108 bytes.
	socket_id=$(cksum <<< "${HOST[slot]} ${SSH_PORT[slot]} ${SSH_USER[slot]}")
	local options=(-o BatchMode=yes -o ConnectTimeout="$CONNECT_TIMEOUT_S" -o ServerAliveInterval="$KEEPALIVE_S"
		-o ServerAliveCountMax=3 -o Compression=yes -o ControlMaster=auto -o ControlPersist=60
		-o ControlPath="$WORK/ssh-${socket_id%% *}" -o LogLevel=ERROR -p "${SSH_PORT[slot]}" -l "${SSH_USER[slot]}")
	[[ -z $SSH_CONFIG ]] || options=(-F "$SSH_CONFIG" "${options[@]}")
	timeout "$seconds" ssh "${options[@]}" "${HOST[slot]}" "$3"
}

# as_root SLOT SECONDS WORD...: a command, as root, without input.
as_root() { with_input "$@" < /dev/null; }

# The same with this script's stdin.
with_input() {
	local slot=$1 seconds=$2 sudo=''
	[[ ${SSH_USER[slot]} == root ]] || sudo='sudo -n '
	ssh_exec "$slot" "$seconds" "$sudo$(printf '%q ' "${@:3}")"
}

# run SLOT SECONDS SCRIPT WORD...: a script of deploy/remote, as root.
run_remote() { with_input "$1" "$2" bash -s -- "${@:4}" < "$DEPLOY_DIR/remote/$3.sh"; }

# put SLOT FILE PATH MODE OWNER: a file, whole or not at all. What is in it is on no command line; its size is, as the
# end of a connection looks like the end of a file over there.
put() {
	local size
	size=$(stat -L -c %s "$2")
	# In one line: not every shell over there knows how bash quotes the end of one.
	local write='set -e; umask 077; cat > "$1.new"; [ "$(stat -c %s "$1.new")" = "$4" ]; '
	write+='chown "$3" "$1.new"; chmod "$2" "$1.new"; sync "$1.new"; mv -T "$1.new" "$1"'
	with_input "$1" "$COPY_TIMEOUT_S" bash -c "$write" put "$3" "$4" "$5" "$size" < "$2"
}
