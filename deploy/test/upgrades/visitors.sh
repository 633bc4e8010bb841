# shellcheck shell=bash
# The sale's room: a crowd from loadgen, and a few visitors whose cookies and links stay exactly as they were issued.

# At CROWD_RATE, this many outlast the longest lease.
CROWD=600
CROWD_RATE=2/s
# A cookie jar for each of the few visitors, named after its number, and a file for each unopened invitation.
PASSES=$TEST_DIR/passes NUMBERS=$TEST_DIR/numbers INVITATIONS=$TEST_DIR/invitations
KEPT_VISITORS=3
mkdir "$PASSES" "$NUMBERS" "$INVITATIONS"

room() { admin room "$1" sale "${@:2}" > /dev/null; }

# All visitors have the address of this machine.
create_room() {
	room create --rate 100/s --exempt-network 10.99.0.1
	eventually enters "$TEST_DIR/jar" > /dev/null
}

# visit CURL_ARG...: prints `visitor NUMBER` in the shop, `number NUMBER` in the room, or else the response.
visit() {
	through_proxy --location -H 'Accept: application/json' "$@" \
		| sed -E 's/^\{"state":"(waiting|paused)",.*"number":([0-9]+).*/number \2/'
}
# enters JAR: prints the visitor's number if it reaches the shop, and updates its cookies.
enters() { visit --cookie "$1" --cookie-jar "$1" "$SHOP" | grep -oP '^visitor \K\d+$'; }

# The queue must be empty.
issue_passes() {
	local n number link
	for ((n = 0; n < KEPT_VISITORS; n++)); do
		rm -f "$TEST_DIR/jar"
		number=$(eventually enters "$TEST_DIR/jar")
		mv "$TEST_DIR/jar" "$PASSES/$number"
	done
	for link in $(admin room invite sale "$SHOP/" --count "$KEPT_VISITORS" --valid-for 1d); do
		echo "$link" > "$(mktemp -p "$INVITATIONS")"
	done
	open_invitation "$(compgen -G "$INVITATIONS/*" | tail -n 1)"
}

# open_invitation FILE: it must lead past the queue, and its pass joins the others.
open_invitation() {
	local reply
	reply=$(visit --cookie-jar "$TEST_DIR/jar" "$(< "$1")")
	[[ $reply =~ ^visitor\ (1[0-9]{15})$ ]] || fail "an invitation does not work: $reply"
	mv "$TEST_DIR/jar" "$PASSES/${BASH_REMATCH[1]}"
	rm "$1"
}

# The room must be crowded or paused.
issue_numbers() {
	local n reply
	for ((n = 0; n < KEPT_VISITORS; n++)); do
		reply=$(visit --cookie-jar "$TEST_DIR/jar" "$SHOP")
		[[ $reply =~ ^number\ ([0-9]+)$ ]] || fail "a newcomer got no number: $reply"
		mv "$TEST_DIR/jar" "$NUMBERS/${BASH_REMATCH[1]}"
	done
}

# The passes include those of earlier sales.
expect_visitors_kept() {
	local file reply numbers=("$NUMBERS"/*) passes=("$PASSES"/*) invitations=("$INVITATIONS"/*)
	for file in "${numbers[@]}"; do
		reply=$(visit --cookie "$file" "$SHOP")
		[[ $reply == "number ${file##*/}" ]] || fail "the number ${file##*/} was lost: $reply"
	done
	for file in "${passes[@]}"; do
		reply=$(visit --cookie "$file" "$SHOP")
		[[ $reply == "visitor ${file##*/}" ]] || fail "the pass of visitor ${file##*/} was lost: $reply"
	done
	for file in "${invitations[@]}"; do open_invitation "$file"; done
	echo "${#numbers[@]} numbers, ${#passes[@]} passes and ${#invitations[@]} invitations still work"
}

# The room must be calling. The new passes join the others.
expect_numbers_enter() {
	local file
	for file in "$NUMBERS"/*; do
		[[ $(eventually enters "$file") == "${file##*/}" ]] || fail "the number ${file##*/} did not become a pass"
		mv "$file" "$PASSES"
	done
}

# start_visitors NAME FLAG...: each visitor loads five pages in the shop.
start_visitors() {
	start_background "$1" "$LOADGEN" waiting-room "$SHOP/" --tls-ca "$TEST_DIR/shop.crt" --page=/{1..5} --connections 128 \
		--failed-at-most 0 --json "$TEST_DIR/$1.json" "${@:2}"
}

# The crowd arrives in a rush. Newcomers follow until it has entered.
start_crowd() {
	room pause
	start_visitors crowd --visitors "$CROWD" --seconds 5
	eventually is_crowded
	room set --rate "$CROWD_RATE"
	room resume
	start_visitors newcomers --visitors $((2 * TIMEOUT_S)) --seconds "$TIMEOUT_S"
}

is_crowded() { (($(admin room status sale --json | jq '.waiting // 0') >= CROWD)); }

admit_crowd() {
	room set --rate 100/s
	expect_success crowd
	[[ $(jq .visitors.entered "$TEST_DIR/crowd.json") == "$CROWD" ]] || fail "not every visitor entered: $(< "$TEST_DIR/output")"
	stop_loadgen newcomers
	jq -r '"visitors: \(.visitors.arrived) arrived, \(.visitors.entered) entered, \(.visitors.overtaken) overtaken, "
		+ "\(.room_errors.count + .shop_errors.count) errors"' "$TEST_DIR"/{crowd,newcomers}.json
}
