# shellcheck shell=bash
# Everything that the deployment runs on a host. It runs as root, in Bash 5.
#
# An ssh session gets this script on stdin, and then requests, so no login shell parses either. A request is the words
# that `read_request` reads, each ended by a zero byte, and then any upload. An empty word between requests is a
# heartbeat. A reply is a series of frames on stdout; see frames.rs.
#
# It needs util-linux, systemd and either GNU's coreutils or uutils. Those two disagree on `date +%3N` and `stat %N`,
# and uutils' `sync FILE` flushes every disk unless it has `--data`.

# A login script may have started another shell in place of our Bash, which must not run this.
[ "$0" = ticketing-deploy ] || exit 1

# A session ends this long after the operator's last heartbeat, or at once if the connection closes.
readonly LEASE_S=30
# The operator has given up an upload by then.
readonly UPLOAD_S=600
# Stdin and stdout move to these descriptors, so that no command reads the request or writes into the reply.
readonly REQUEST=3 REPLY_TO=4

# The request and the reply

# Serves requests until one fails, because that may have left its upload unread.
main() {
	local function lock_dir owner arguments exit_code=0
	reset_environment
	exec 3<&0 4>&1
	while ((exit_code == 0)); do
		read_request || exit
		# In a condition, this call would lose the effect of `set -e`.
		run_request
	done
	# While sudo logs a command's output, it drops the part that it has not passed on when the command exits.
	await_operator
}

# Sets the caller's `function`, `lock_dir`, `owner` and `arguments`. Fails once the session is over.
read_request() {
	local count argument
	function='' arguments=()
	until [[ -n $function ]]; do
		read_word function || return
	done
	read_word lock_dir && read_word owner && read_word count || return
	while ((${#arguments[@]} < count)); do
		read_word argument || return
		arguments+=("$argument")
	done
}

# Runs the request's function, which stops at its first failure, and sends its stderr and its exit code. Also sets
# the caller's `exit_code`.
run_request() {
	local errors
	send started ''
	errors=$(
		exec 2>&1 > /dev/null < /dev/null
		set -euo pipefail
		shopt -s inherit_errexit nullglob
		begin_step
		"$function" "${arguments[@]}"
	)
	exit_code=$?
	send stderr "$errors"
	send exit "$exit_code"
}

# The login's variables could change the output of any command, or give `ticketing` another token.
reset_environment() {
	local name
	for name in $(compgen -e); do
		[[ $name == PATH ]] || export -n "${name?}"
	done
	export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin:$PATH
	umask 022
	cd / || exit
}

# read_word VARIABLE: fails if the operator has ended the session, or has sent nothing for the length of a lease.
read_word() {
	IFS= read -r -d '' -t "$LEASE_S" -u "$REQUEST" "$1"
}

# Returns once the operator has ended the session, or its heartbeats have stopped.
await_operator() {
	while read_word _; do :; done
}

# send NAME TEXT
send() {
	printf '\nticketing-frame %s %d\n%s\nticketing-end\n' "$1" "${#2}" "$2" >&"$REPLY_TO"
}

# send_output NAME COMMAND...: also fails if the command does.
send_output() {
	local output code=0
	output=$("${@:2}") || code=$?
	send "$1" "$output"
	return "$code"
}

# send_text_file NAME PATH: sends nothing if the file does not exist.
send_text_file() {
	local text
	[[ -e $2 ]] || return 0
	# The dot keeps the final newlines.
	text=$(cat "$2" && echo .)
	send "$1" "${text%.}"
}

# send_existing NAME PATH...: sends each path that exists.
send_existing() {
	local path
	for path in "${@:2}"; do
		[[ ! -e $path ]] || send "$1" "$path"
	done
}

# send_links NAME PATH...: sends "PATH TARGET" for each symbolic link.
send_links() {
	local path target
	for path in "${@:2}"; do
		[[ -L $path ]] || continue
		target=$(readlink "$path")
		send "$1" "$path $target"
	done
}

# download PATH
download() {
	local size
	size=$(stat -L -c %s "$1")
	# A stalled connection would keep the next run waiting.
	end_step
	{
		printf '\nticketing-frame contents %d\n' "$size"
		cat "$1"
		printf '\nticketing-end\n'
	} >&"$REPLY_TO"
}

# receive PATH SIZE SHA256: writes the upload to the file. A dropped connection looks like its end.
#
# A stalled one must not keep the next run waiting, so the step pauses during the upload. That run would create the file
# anew, and so not see this one's later writes.
receive() {
	local sum
	{
		end_step
		timeout "$UPLOAD_S" head -c "$2" <&"$REQUEST" || true
	} > "$1"
	begin_step
	sum=$(sha256sum < "$1")
	[[ $sum == "$3 "* ]] || fail "the upload of $1 is incomplete"
}

# fail MESSAGE...
fail() {
	echo "$*" >&2
	exit 1
}

# The lock
#
# It is a lease with a fencing token. The holder of `lease` is a session that ends with the heartbeats. Each step
# checks that `owner` names its run, and holds `step` to keep the owner from changing until it is done. So a run that
# was killed or suspended can have no effect once the next one has begun to observe.

# hold_lock DIR OWNER WAIT_S: sends the lock's owner afterwards. That is empty if an earlier owner is still in its last
# step after WAIT_S seconds.
hold_lock() {
	local dir=$1 owner=$2 wait_s=$3 lease_fd step_fd
	[[ -d $dir ]] || (umask 077 && mkdir -p "$dir")
	: >> "$dir/owner"
	exec {lease_fd}>> "$dir/lease" {step_fd}>> "$dir/step"
	# A node and a gateway can share a host. The short wait lets the last holder notice that its run is over.
	if [[ $(< "$dir/owner") != "$owner" ]] && flock -w 2 "$lease_fd"; then
		: > "$dir/owner"
		if flock -w "$wait_s" "$step_fd"; then
			printf '%s\n' "$owner" > "$dir/owner"
		fi
	fi
	exec {step_fd}>&-
	send owner "$(< "$dir/owner")"
	[[ $(< "$dir/owner") != "$owner" ]] || await_operator
}

# Keeps the lock's owner from changing until `end_step` or the function's end. If that is not the request's `owner`,
# this sends the last one and exits. A request without an owner only reads, and needs no lock.
begin_step() {
	local last_owner=''
	[[ -n $owner ]] || return 0
	# A reboot has emptied the directory otherwise.
	if [[ -e $lock_dir/owner ]]; then
		exec {step_fd}>> "$lock_dir/step"
		flock -s "$step_fd"
		last_owner=$(< "$lock_dir/owner")
		if [[ $last_owner == "$owner" ]] && is_lease_held "$lock_dir"; then
			return
		fi
	fi
	send lock_lost "$last_owner"
	exit 1
}

end_step() {
	[[ -z $owner ]] || exec {step_fd}>&-
}

# is_lease_held DIR
is_lease_held() {
	! flock -s -n 0 < "$1/lease"
}

# Probes. They only read, and leave all interpretation to probe/*.rs.

# probe_machine SERVICE DATA_PARENT OPT_DIR HOST_NAME...: the properties that no step changes.
probe_machine() {
	local service=$1 data_parent=$2 opt_dir=$3 name
	send clock_s "$EPOCHREALTIME"
	send_text_file boot_id /proc/sys/kernel/random/boot_id
	send_output mount_namespace readlink /proc/self/ns/mnt
	send_existing systemd /run/systemd/system
	send_text_file io_uring_disabled /proc/sys/kernel/io_uring_disabled
	# The unit asks for this limit, and else gets the hard one.
	ulimit -n 262144 2> /dev/null || true
	send open_files "$(ulimit -H -n)"
	send_output data_space file_system_of "$data_parent"
	send_output binary_space file_system_of "$opt_dir"
	for name in /etc /usr/bin; do
		[[ ! -w $name ]] || send writable "$name"
	done
	for name in curl tar; do
		type -P "$name" || send missing_tool "$name"
	done
	probe_other_installations "$service" "$data_parent"
	probe_network "$service" "${@:4}"
}

# file_system_of DIR: prints its free blocks, their size, and its type as a number and a name. DIR need not exist.
file_system_of() {
	local dir=$1
	until [[ -d $dir/ ]]; do dir=${dir%/*}; done
	stat -f -c '%a %S %t %T' "$dir/"
}

# probe_other_installations SERVICE DATA_PARENT
probe_other_installations() {
	local service=$1 data_parent=$2 path last_start=/etc/ticketing-state/last-start
	local data_dirs=("$data_parent" "$data_parent/data" /var/lib/ticketing/data)
	# shellcheck disable=SC2016 # dpkg-query expands it.
	send_output package dpkg-query -W -f '${db:Status-Status}' ticketing 2> /dev/null || true
	send_existing command /usr/{,local/}bin/ticketing
	send_links command_link /usr/{,local/}bin/ticketing
	for path in "/etc/systemd/system/$service.service.d"/*.conf; do
		! grep -qE '^[^#;]*\bOPTIONS=' "$path" || send options_file "$path"
	done
	if [[ -f $last_start && $(< "$last_start") =~ \"data_dir\":\"([^\"]*)\" ]]; then
		data_dirs+=("${BASH_REMATCH[1]}")
	fi
	for path in "${data_dirs[@]}"; do
		# Only a cluster's node has a `peers` file.
		[[ ! -e $path/identity || -e $path/peers ]] || send single_node "$path"
	done
}

# probe_network SERVICE HOST_NAME...
probe_network() {
	local path name
	send_output uid id -u "$1" 2> /dev/null || true
	for path in /proc/net/tcp{,6}; do
		# The listeners come first, and a busy host has many connections after them.
		[[ ! -e $path ]] || send_output sockets sed -n '1d; / 0A /!q; p' "$path"
	done
	send_output local_addresses grep -B 1 '/32 host LOCAL' /proc/net/fib_trie
	for name in "${@:2}"; do
		send_output resolved getent ahosts "$name" || true
	done
}

# probe_binaries OPT_DIR: sends "SHA256 PATH" for each binary. The checksum is empty if it cannot be read or run.
probe_binaries() {
	local path sum
	for path in "$1"/versions/*/ticketing; do
		[[ -f $path ]] || continue
		is_executable_by_all "$path" && sum=$(sha256sum < "$path") || sum=''
		send binary "${sum%% *} $path"
	done
}

# is_executable_by_all PATH: the service's user is not its owner.
is_executable_by_all() {
	[[ -x $1 && $(stat -L -c %a "$1") == *[57] ]]
}

# probe_service SERVICE CONFIG_DIR UNIT_FILE OPT_DIR: fills the caller's array `unit` with the unit's properties.
probe_service() {
	local service=$1 config_dir=$2 unit_file=$3 opt_dir=$4 properties=MainPID=0 name value path
	if [[ -d /run/systemd/system ]]; then
		properties=$(systemctl show "$service.service" \
			-p{MainPID,ActiveState,UnitFileState,NeedDaemonReload,InvocationID,ExecMain{PID,Code,Status}})
	fi
	send unit "$properties"
	while IFS='=' read -r name value; do unit[$name]=$value; done <<< "$properties"
	# The process may end at any time.
	send_output executable readlink "/proc/${unit[MainPID]}/exe" || true
	send_output arguments tr '\0' '\n' 2> /dev/null < "/proc/${unit[MainPID]}/cmdline" || true
	# Code 2 means that there is no such user.
	send_output user getent passwd "$service" || (($? == 2))
	for path in "$opt_dir"/versions/*/ticketing; do
		[[ ! -f $path ]] || send binary "$path"
	done
	send_links link "$opt_dir"/{current,gateway,previous} /usr/{,local/}bin/ticketing
	probe_files "$config_dir"/* "$unit_file" "$opt_dir/shared.tar"
}

# probe_files PATH...: sends each regular file's path, and then a line for each in `checksums` and in `modes`.
probe_files() {
	local path files=()
	for path; do
		[[ -f $path ]] || continue
		files+=("$path")
		send file "$path"
	done
	((${#files[@]} > 0)) || return 0
	send_output checksums sha256sum "${files[@]}"
	send_output modes stat -L -c '%a %U' "${files[@]}"
}

# probe_gateway SERVICE CONFIG_DIR UNIT_FILE OPT_DIR
probe_gateway() {
	local -A unit=()
	probe_service "$@"
	send_text_file client_config "$2/client.toml"
	send_text_file unit_file "$3"
}

# probe_node SERVICE CONFIG_DIR UNIT_FILE OPT_DIR DATA_PARENT
probe_node() {
	local config_dir=$2 unit_file=$3 data_parent=$5 used_dir='' dir
	local -A unit=()
	probe_service "${@:1:4}"
	send_text_file config "$config_dir/ticketing.toml"
	send_text_file started_config "$config_dir/started.toml"
	send_text_file record "$config_dir/deployed.json"
	[[ ! $unit_file -nt $config_dir/started.toml ]] || send newer_unit yes
	if [[ -f $config_dir/ticketing.toml ]]; then
		used_dir=$(sed -n 's/^data_dir *= *"\(.*\)"/\1/p' "$config_dir/ticketing.toml")
		send_text_file last_pid "$used_dir/lock"
	fi
	for dir in ${used_dir:+"$used_dir"} "$data_parent"/*node-*; do
		send_existing data_dir "$dir"
		send_existing data_file "$dir"/{identity,retired}
	done
	# Code 12 is a fault of the data directory, and only the log has the cause.
	if [[ ${unit[ExecMainStatus]-} == 12 ]]; then
		send_output journal journalctl -q -o cat "_SYSTEMD_INVOCATION_ID=${unit[InvocationID]}"
	fi
}

# query_gateway URL: sends the body and the HTTP status, which is 000 if the connection is refused.
query_gateway() {
	# The request has no secret and stays on the host, so it checks no certificate. Code 7 is a refused connection.
	send_output response curl -qsSkg --noproxy '*' --max-time 5 --write-out '\n%{http_code}' "$1" || (($? == 7))
}

# Commands of the `ticketing` binary

# ask_binary PATH ARGUMENT...: a broken binary may hang.
ask_binary() {
	send_output output timeout -k 1 5 "$@"
}

# run_admin_command CONFIG_DIR LINKED_BINARY ARGUMENT...: uses the binary and the config that the node started with.
run_admin_command() {
	local config=$1/started.toml binary
	[[ -e $config ]] || config=$1/ticketing.toml
	binary=/proc/$(systemctl show -p MainPID --value ticketing.service)/exe
	[[ -x $binary ]] || binary=$2
	send_output output "$binary" "${@:3}" --config "$config"
}

# check_config BINARY CONFIG TRIAL_FILE...: removes the trial files afterwards.
check_config() {
	local code=0
	"$1" check-config "$2" || code=$?
	rm -f "${@:3}"
	return "$code"
}

# run_upload ARGUMENT... SIZE SHA256: runs a binary that the host does not keep.
run_upload() {
	# The service's user must be able to run it too, and /tmp may be mounted with noexec.
	uploaded_binary=$(mktemp -p /opt)
	trap 'rm "$uploaded_binary"' EXIT
	receive "$uploaded_binary" "${@: -2}"
	chmod 755 "$uploaded_binary"
	"$uploaded_binary" "${@:1:$#-2}"
}

# Files

# install_file PATH OWNER MODE SIZE SHA256
install_file() {
	stage_file "$@"
	commit_file "$1"
}

# install_binary PATH SIZE SHA256: the binary gets its name only once it has run.
install_binary() {
	local path=$1
	stage_file "$path" root 755 "${@:2}"
	if ! "$path.new" --version; then
		rm "$path.new"
		rmdir --ignore-fail-on-non-empty "${path%/*}"
		fail 'the binary does not run on this host; use a build for its architecture and glibc version,' \
			'and check that /opt is not mounted with noexec'
	fi
	commit_file "$path"
}

# install_shared_files ARCHIVE SIZE SHA256: the archive gets its name only once it is unpacked.
install_shared_files() {
	local archive=$1 share=/usr/share
	stage_file "$archive" root 644 "${@:2}"
	[[ -w $share ]] || share=/usr/local/share
	mkdir -p "$share/ticketing"
	tar -xmf "$archive.new" -C "$share/ticketing"
	commit_file "$archive"
}

# stage_file PATH OWNER MODE SIZE SHA256: writes PATH.new. The owner and the mode come first, so that the sync of the
# data covers them.
stage_file() {
	local new=$1.new
	[[ -d ${new%/*} ]] || mkdir -p "${new%/*}"
	rm -f "$new"
	(umask 077 && : > "$new")
	chown "$2" "$new"
	chmod "$3" "$new"
	receive "$new" "${@:4}"
}

# commit_file PATH: renames PATH.new, atomically and durably.
commit_file() {
	sync --data "$1.new"
	mv -T "$1.new" "$1"
	sync --data "${1%/*}"
}

# remove_file PATH
remove_file() {
	rm -f "$1"
	sync --data "${1%/*}"
}

# remove_directory PATH
remove_directory() {
	rm -rf "$1"
}

# set_link PATH TARGET
set_link() {
	ln -sfn "$2" "$1.new"
	mv -T "$1.new" "$1"
}

# create_staging_directory PATH SUBDIRECTORY...: replaces any partial upload. A parent that has other programs' files,
# such as /srv, keeps its owner and its mode.
create_staging_directory() {
	local parent=${1%/*} dirs=("$@")
	rm -rf "$1"
	has_foreign_files "$parent" || dirs=("$parent" "$@")
	install -d -o ticketing -g ticketing -m 700 "${dirs[@]}"
	sync --data "$parent" "$@"
}

# has_foreign_files DIR: whether it has anything but nodes' data directories.
has_foreign_files() {
	local path
	for path in "$1"/* "$1"/.[!.]*; do
		case ${path##*/} in
		node-* | incoming-node-* | lost+found) ;;
		*) return 0 ;;
		esac
	done
	return 1
}

# commit_data STAGING_DIR DATA_DIR
commit_data() {
	[[ ! -e $2 ]] || fail "$2 already exists"
	mv -T "$1" "$2"
	sync --data "${2%/*}"
}

# Services. A marker is a file which says that a reload or a restart is due.

# add_user NAME
add_user() {
	useradd --system --user-group -M --home-dir /nonexistent --shell /usr/sbin/nologin "$1"
}

reload_units() {
	systemctl daemon-reload
}

# enable_service SERVICE
enable_service() {
	systemctl enable --quiet "$1.service"
}

# start_service SERVICE MARKER
start_service() {
	systemctl start "$1.service"
	rm -f "$2"
}

# reload_service SERVICE MARKER
reload_service() {
	systemctl reload "$1.service"
	rm -f "$2"
}

# restart_service SERVICE LINK TARGET MARKER...: points the link to the service's binary first.
restart_service() {
	set_link "$2" "$3"
	reload_units
	systemctl restart "$1.service"
	rm -f "${@:4}"
}

# stop_service SERVICE
stop_service() {
	systemctl stop "$1.service"
}

# retire_service SERVICE
retire_service() {
	systemctl disable --now --quiet "$1.service"
}

main
