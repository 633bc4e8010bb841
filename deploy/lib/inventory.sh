# shellcheck shell=bash
# Reads an inventory into arrays by slot. Decides, touches nothing.

NODES=0
HOST=() SSH_PORT=() SSH_USER=() DATA=() CLIENT=() PEER=() ADMIN=()
# The line of the file that has each slot's node.
LINE=()
STATE='' SETTINGS='' SSH_CONFIG=''

# Reads FILE. Prints every mistake with its line to stderr; 1 if there was one.
read_inventory() {
	local file=$1 dir line number=0 bad=0 words
	NODES=0 HOST=() SSH_PORT=() SSH_USER=() DATA=() CLIENT=() PEER=() ADMIN=() SETTINGS='' SSH_CONFIG=''
	[[ -f $file && -r $file ]] || { echo "$file cannot be read: name an inventory; deploy/example.inventory is one" >&2; return 1; }
	dir=$(cd "$(dirname "$file")" && pwd)
	STATE=$dir/$(basename "$file").cluster
	while IFS= read -r line || [[ -n $line ]]; do
		number=$((number + 1))
		read -ra words <<< "${line%%#*}"
		case ${words[0]-} in
			'') ;;
			node) LINE[NODES]=$number && read_node "${words[@]:1}" ;;
			state) STATE=$(resolve_path "$dir" "${words[1]-}") ;;
			settings) SETTINGS=$(resolve_path "$dir" "${words[1]-}") ;;
			ssh_config) SSH_CONFIG=$(resolve_path "$dir" "${words[1]-}") ;;
			*) false ;;
		esac || { echo "$file line $number: not understood: $line${PARSE_ERROR:+ ($PARSE_ERROR)}" >&2; bad=1; PARSE_ERROR=''; }
	done < "$file"
	[[ $bad -eq 0 ]] || return 1
	[[ $NODES -eq 3 || $NODES -eq 5 ]] || {
		echo "$file names $NODES nodes: a cluster has 3 or 5" >&2; return 1; }
	check_duplicates "$file"
}

# A path as it is meant in a file in DIR.
resolve_path() {
	[[ -n $2 ]] || { PARSE_ERROR='a path is missing'; return 1; }
	if [[ $2 == /* ]]; then echo "$2"; else echo "$1/$2"; fi
}

# One line `node`, as the next slot.
read_node() {
	local host=${1-} port=22 user=root data=/var/lib/ticketing admin=127.0.0.1:7225 client peer word
	PARSE_ERROR=''
	[[ $host =~ ^[A-Za-z0-9][A-Za-z0-9.:-]*$ ]] || { PARSE_ERROR='a host is missing'; return 1; }
	local in_url=$host
	[[ $host != *:* ]] || in_url="[$host]"
	client=$in_url:5225 peer=$in_url:6225
	for word in "${@:2}"; do
		case $word in
			port=*) port=${word#*=} ;;
			user=*) user=${word#*=} ;;
			data=*) data=${word#*=} ;;
			client=*) client=${word#*=} ;;
			peer=*) peer=${word#*=} ;;
			admin=*) admin=${word#*=} ;;
			*) PARSE_ERROR="no such setting: $word"; return 1 ;;
		esac
	done
	[[ $port =~ ^[0-9]{1,5}$ ]] || { PARSE_ERROR="port=$port is no port"; return 1; }
	[[ $user =~ ^[a-z_][a-z0-9_-]*$ ]] || { PARSE_ERROR="user=$user is no user"; return 1; }
	# These go into the unit and the configuration as they are.
	[[ $data =~ ^(/[A-Za-z0-9._-]+)+$ && $data != */..* ]] || {
		PARSE_ERROR="data=$data: a full path of letters, digits, dots, dashes"; return 1; }
	case $data/ in
		/home/* | /root/* | /tmp/* | /var/tmp/* | /run/* | /dev/* | /proc/* | /sys/* | /etc/*)
			PARSE_ERROR="data=$data: the service is kept out of there; /var/lib/ticketing or /srv/... will do"; return 1 ;;
	esac
	for word in "$client" "$peer" "$admin"; do
		[[ $word =~ ^([0-9]+\.[0-9]+\.[0-9]+\.[0-9]+|\[[0-9a-f:]+\]):[0-9]{1,5}$ ]] || {
			PARSE_ERROR="$word is no address in numbers with a port: give client= and peer= when the host is a name"; return 1; }
	done
	HOST+=("$host") SSH_PORT+=("$port") SSH_USER+=("$user") DATA+=("$data")
	CLIENT+=("$client") PEER+=("$peer") ADMIN+=("$admin")
	NODES=$((NODES + 1))
}

# override_slot SLOT HOST [NAME=VALUE...]: has another host in a slot than the inventory says.
override_slot() {
	local slot=$1 array
	read_node "${@:2}" || { echo "HOST=${*:2} is not understood: $PARSE_ERROR" >&2; return 1; }
	NODES=$((NODES - 1))
	for array in HOST SSH_PORT SSH_USER DATA CLIENT PEER ADMIN; do
		local -n list=$array
		list[slot]=${list[NODES]}
		unset "list[NODES]"
	done
	check_duplicates "HOST=${*:2}"
}

check_duplicates() {
	local seen=' ' address
	for address in "${CLIENT[@]}" "${PEER[@]}"; do
		[[ $seen != *" $address "* ]] || { echo "$1: $address is given twice" >&2; return 1; }
		seen+="$address "
	done
	local slot host
	for ((slot = 0; slot < NODES; slot++)); do
		host=${HOST[slot]}/${SSH_PORT[slot]}
		[[ $seen != *" $host "* ]] || { echo "$1: ${HOST[slot]} is given twice: a host has one node" >&2; return 1; }
		seen+="$host "
	done
}

# Addresses as a TOML list: "a", "b".
as_list() {
	local text
	text=$(printf '"%s", ' "$@")
	echo "${text%, }"
}

# The address lock_cluster of ADDRESS:PORT.
ip_of() { local ip=${1%:*}; ip=${ip#[}; echo "${ip%]}"; }

# How a slot is called in what is printed.
name_of() { echo "slot $1 (${HOST[$1]})"; }
