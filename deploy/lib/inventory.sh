# shellcheck shell=bash
# Parses an inventory into arrays indexed by slot.

NODES=0
HOST=() SSH_PORT=() SSH_USER=() DATA=() CLIENT=() PEER=() ADMIN=()
# The line number of each slot's `node` entry.
LINE=()
# The gateways' indexes in HOST, SSH_PORT, SSH_USER and the arrays below. They follow the slots and replace.sh's old host.
FIRST_GATEWAY=6
GATEWAYS=() LISTEN=() ROOMS=() CREDENTIAL=() PREFIXES=() TEMPLATE=() FLAGS=()
STATE='' SETTINGS='' SSH_CONFIG='' TLS=on

# read_inventory FILE: prints every error with its line number to stderr, and returns 1 if there was any.
read_inventory() {
	local file=$1 dir line number=0 bad=0 words
	NODES=0 GATEWAYS=() HOST=() SSH_PORT=() SSH_USER=() DATA=() CLIENT=() PEER=() ADMIN=() SETTINGS='' SSH_CONFIG='' TLS=on
	[[ -f $file && -r $file ]] || { echo "cannot read the inventory $file; see $DEPLOY_DIR/example.inventory for an example" >&2; return 1; }
	dir=$(cd "$(dirname "$file")" && pwd)
	STATE=$dir/$(basename "$file").cluster
	while IFS= read -r line || [[ -n $line ]]; do
		number=$((number + 1))
		read -ra words <<< "${line%%#*}"
		case ${words[0]-} in
			'') ;;
			node) LINE[NODES]=$number && read_node "${words[@]:1}" ;;
			gateway) read_gateway "$dir" "${words[@]:1}" ;;
			state) STATE=$(resolve_path "$dir" "${words[1]-}") ;;
			settings) SETTINGS=$(resolve_path "$dir" "${words[1]-}") && is_readable "$SETTINGS" ;;
			ssh_config) SSH_CONFIG=$(resolve_path "$dir" "${words[1]-}") && is_readable "$SSH_CONFIG" ;;
			tls) TLS=${words[1]-}; [[ $TLS == on || $TLS == off ]] || { PARSE_ERROR='expected on or off'; false; } ;;
			*) false ;;
		esac || { echo "$file line $number: invalid entry: $line${PARSE_ERROR:+ ($PARSE_ERROR)}" >&2; bad=1; PARSE_ERROR=''; }
	done < "$file"
	[[ $bad -eq 0 ]] || return 1
	[[ $NODES -eq 3 || $NODES -eq 5 ]] || {
		echo "$file lists $NODES nodes; a cluster needs 3 or 5" >&2; return 1; }
	check_duplicates "$file"
}

is_readable() { [[ -r $1 && ! -d $1 ]] || { PARSE_ERROR="cannot read the file $1"; return 1; }; }

# resolve_path DIR PATH: resolves a relative PATH against DIR.
resolve_path() {
	[[ -n $2 ]] || { PARSE_ERROR='missing path'; return 1; }
	if [[ $2 == /* ]]; then echo "$2"; else echo "$1/$2"; fi
}

# read_node HOST [NAME=VALUE...]: appends a slot, or sets PARSE_ERROR and returns 1.
read_node() {
	local host=${1-} port=22 user=root data=/var/lib/ticketing admin=127.0.0.1:7225 client peer word
	PARSE_ERROR=''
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
			*) PARSE_ERROR="unknown setting: $word"; return 1 ;;
		esac
	done
	set_ssh "$NODES" "$host" "$port" "$user" || return 1
	# Allow only safe characters: these values are inserted into the unit and the config without escaping.
	[[ $data =~ ^(/[A-Za-z0-9._-]+)+$ && $data != */..* ]] || {
		PARSE_ERROR="data=$data: expected an absolute path of letters, digits, dots, dashes and underscores"; return 1; }
	case $data/ in
		/home/* | /root/* | /tmp/* | /var/tmp/* | /run/* | /dev/* | /proc/* | /sys/* | /etc/*)
			PARSE_ERROR="data=$data: not allowed by the service's sandbox; use /var/lib/ticketing or /srv/..."; return 1 ;;
	esac
	are_addresses "$client" "$peer" "$admin" || return 1
	DATA+=("$data") CLIENT+=("$client") PEER+=("$peer") ADMIN+=("$admin")
	NODES=$((NODES + 1))
}

# read_gateway DIR HOST [NAME=VALUE...]: like `read_node`. DIR is the inventory's directory.
read_gateway() {
	local at=$((FIRST_GATEWAY + ${#GATEWAYS[@]})) port=22 user=root word
	PARSE_ERROR=''
	LISTEN[at]=127.0.0.1:8225 ROOMS[at]=127.0.0.1:8226 CREDENTIAL[at]='' PREFIXES[at]='' TEMPLATE[at]='' FLAGS[at]=''
	for word in "${@:3}"; do
		case $word in
			port=*) port=${word#*=} ;;
			user=*) user=${word#*=} ;;
			listen=*) LISTEN[at]=${word#*=} ;;
			rooms=off) ROOMS[at]='' ;;
			rooms=?*) ROOMS[at]=${word#*=} ;;
			credential=*) CREDENTIAL[at]=${word#*=} ;;
			prefix=?*) PREFIXES[at]+=${PREFIXES[at]:+ }${word#*=} ;;
			template=?*) TEMPLATE[at]=$(resolve_path "$1" "${word#*=}"); is_readable "${TEMPLATE[at]}" || return 1 ;;
			trusted-proxy=* | max-connections=* | drain-delay=* | drain-timeout=* | log-format=*)
				[[ ${word#*=} =~ ^[A-Za-z0-9./:,]+$ ]] || { PARSE_ERROR="invalid value: $word"; return 1; }
				FLAGS[at]+=" --$word"
				;;
			*) PARSE_ERROR="unknown or empty setting: $word"; return 1 ;;
		esac
	done
	set_ssh "$at" "${2-}" "$port" "$user" && are_addresses "${LISTEN[at]}" ${ROOMS[at]:+"${ROOMS[at]}"} || return 1
	[[ ${CREDENTIAL[at]} =~ ^[A-Za-z0-9][A-Za-z0-9_-]*$ ]] || {
		PARSE_ERROR='a gateway needs a credential, as in credential=shop prefix=shop/'; return 1; }
	[[ ${LISTEN[at]##*:} != "${ROOMS[at]##*:}" ]] || { PARSE_ERROR='listen= and rooms= need different ports'; return 1; }
	for word in "${GATEWAYS[@]}"; do
		[[ ${HOST[word]}/${SSH_PORT[word]} != "$2/$port" ]] || { PARSE_ERROR='only one gateway per host is allowed'; return 1; }
	done
	GATEWAYS+=("$at")
}

# set_ssh INDEX HOST PORT USER
set_ssh() {
	[[ $2 =~ ^[A-Za-z0-9][A-Za-z0-9._:-]*$ ]] || { PARSE_ERROR='missing or invalid host'; return 1; }
	[[ $3 =~ ^[0-9]{1,5}$ ]] || { PARSE_ERROR="invalid port: $3"; return 1; }
	[[ $4 =~ ^[a-z_][a-z0-9_-]*$ ]] || { PARSE_ERROR="invalid user name: $4"; return 1; }
	HOST[$1]=$2 SSH_PORT[$1]=$3 SSH_USER[$1]=$4
}

are_addresses() {
	local word
	for word; do
		[[ $word =~ ^([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:]+\]):[0-9]{1,5}$ ]] || {
			PARSE_ERROR="$word is not HOST:PORT or [IPV6]:PORT"; return 1; }
	done
}

# override_slot SLOT HOST [NAME=VALUE...]: replaces the slot's inventory entry in memory.
override_slot() {
	local slot=$1 array
	read_node "${@:2}" || { echo "invalid HOST=${*:2}: $PARSE_ERROR" >&2; return 1; }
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
		[[ $seen != *" $address "* ]] || { echo "$1: $address is listed twice" >&2; return 1; }
		seen+="$address "
	done
	local slot host at
	for ((slot = 0; slot < NODES; slot++)); do
		host=${HOST[slot]}/${SSH_PORT[slot]}
		[[ $seen != *" $host "* ]] || { echo "$1: ${HOST[slot]} is listed twice; only one node per host is allowed" >&2; return 1; }
		seen+="$host "
		for at in "${GATEWAYS[@]}"; do
			for address in "${CLIENT[slot]}" "${PEER[slot]}" "${ADMIN[slot]}"; do
				[[ ${HOST[at]}/${SSH_PORT[at]} != "$host" || "${LISTEN[at]} ${ROOMS[at]} " != *":${address##*:} "* ]] || {
					echo "$1: the node and the gateway on ${HOST[at]} both use port ${address##*:}" >&2; return 1; }
			done
		done
	done
}

# Addresses as a TOML list: "a", "b".
as_list() {
	local text
	text=$(printf '"%s", ' "$@")
	echo "${text%, }"
}

# Strips the port and any IPv6 brackets.
host_of() { local host=${1%:*}; host=${host#[}; echo "${host%]}"; }

is_gateway() { (($1 >= FIRST_GATEWAY)); }

# The name of the unit, its user and its directory in /etc.
service_of() { if is_gateway "$1"; then echo ticketing-gateway; else echo ticketing; fi; }

# The label of a slot or a gateway in messages.
name_of() { if is_gateway "$1"; then echo "gateway ${HOST[$1]}"; else echo "slot $1 (${HOST[$1]})"; fi; }

# Prints KIND=ADDRESS for each listener, as the inventory spells it.
listeners_of() {
	if is_gateway "$1"; then
		echo "listen=${LISTEN[$1]}${ROOMS[$1]:+ rooms=${ROOMS[$1]}}"
	else
		echo "client=${CLIENT[$1]} peer=${PEER[$1]} admin=${ADMIN[$1]}"
	fi
}
