# shellcheck shell=bash
# Remote execution. Commands share one ssh connection per host, and each has a timeout.

CONNECT_TIMEOUT_S=10
# The connection is dropped after three unanswered keepalives.
KEEPALIVE_S=5
# The timeout for copying a binary or a data directory (about 64 MiB).
COPY_TIMEOUT_S=300
SSH_TIMEOUT_S=30

DEPLOY_DIR=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
WORK=$(mktemp -d)
trap cleanup EXIT
# Run the EXIT trap on signals too.
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# The step in progress, which is reported if the script fails.
CURRENT_STEP=''

cleanup() {
	local result=$? socket
	[[ $result -eq 0 || -z $CURRENT_STEP ]] || echo "failed: $CURRENT_STEP; fix the cause, then rerun the command to resume" >&2
	for socket in "$WORK"/ssh-*; do
		[[ ! -S $socket ]] || ssh -o ControlPath="$socket" -O exit unused 2> /dev/null || true
	done
	rm -rf "$WORK"
}

# ssh_exec SLOT SECONDS COMMAND: runs COMMAND in the host's shell, forwarding stdin.
ssh_exec() {
	local slot=$1 seconds=$2 socket_id
	# Hashed, because a socket path is limited to 108 bytes.
	socket_id=$(cksum <<< "${HOST[slot]} ${SSH_PORT[slot]} ${SSH_USER[slot]}")
	local options=(-o BatchMode=yes -o ConnectTimeout="$CONNECT_TIMEOUT_S" -o ServerAliveInterval="$KEEPALIVE_S"
		-o ServerAliveCountMax=3 -o Compression=yes -o ControlMaster=auto -o ControlPersist=60
		-o ControlPath="$WORK/ssh-${socket_id%% *}" -o LogLevel=ERROR -p "${SSH_PORT[slot]}" -l "${SSH_USER[slot]}")
	[[ -z $SSH_CONFIG ]] || options=(-F "$SSH_CONFIG" "${options[@]}")
	timeout "$seconds" ssh "${options[@]}" "${HOST[slot]}" "$3"
}

# as_root SLOT SECONDS COMMAND...: runs COMMAND as root with empty stdin.
as_root() { with_input "$@" < /dev/null; }

# Like `as_root`, but forwards stdin.
with_input() {
	local slot=$1 seconds=$2 sudo=''
	[[ ${SSH_USER[slot]} == root ]] || sudo='sudo -n '
	ssh_exec "$slot" "$seconds" "$sudo$(printf '%q ' "${@:3}")"
}

# admin_command SLOT SECONDS ARG...: runs a `ticketing` command against the host's node.
admin_command() { as_root "$1" "$2" /opt/ticketing/current/ticketing "${@:3}" --config /etc/ticketing/ticketing.toml; }

# run_remote SLOT SECONDS SCRIPT ARG...: runs a script from deploy/remote as root.
run_remote() { with_input "$1" "$2" bash -s -- "${@:4}" < "$DEPLOY_DIR/remote/$3.sh"; }

# put SLOT FILE PATH MODE OWNER: installs a file atomically. The contents go through stdin to keep secrets off the
# command line. The host checks the size, because a dropped connection looks like EOF.
put() {
	local size
	size=$(stat -L -c %s "$2")
	# Kept to one line: the remote login shell may not understand how bash quotes a newline.
	local write='set -e; umask 077; cat > "$1.new"; [ "$(stat -c %s "$1.new")" = "$4" ]; '
	write+='chown "$3" "$1.new"; chmod "$2" "$1.new"; sync "$1.new"; mv -T "$1.new" "$1"'
	with_input "$1" "$COPY_TIMEOUT_S" bash -c "$write" put "$3" "$4" "$5" "$size" < "$2"
}
