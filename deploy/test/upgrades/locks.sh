# shellcheck shell=bash
# The sale's locks: callers that keep locking, and holders and waiters that outlast an upgrade.

WAITERS=5

# call OPERATION JSON: calls the lock API through the proxy.
call() { through_proxy --oauth2-bearer "$(< "$CALLER/bearer.token")" "$SHOP:8443/v1/$1" --json "$2"; }

# loadgen checks the order of a busy wait queue, and curl stands for the gateways' callers.
start_callers() {
	rm -f "$TEST_DIR/stop-calling"
	start_background hot-key "$LOADGEN" hot-key --tasks 32 --hold 20ms --warm-up 0 --seconds "$TIMEOUT_S" \
		--prefix "shop/hot-$SALE" --failed-at-most 0 --config "$CALLER/client.toml"
	start_background calls keep_calling
}

keep_calling() {
	local reply
	until [[ -e $TEST_DIR/stop-calling ]]; do
		reply=$(call acquire '{"key": "shop/http", "lease_s": 60, "wait_s": 10}')
		[[ $reply =~ \"token\":(\"[0-9]+\") ]] || fail "an acquire failed: $reply"
		reply=$(call release "{\"key\": \"shop/http\", \"token\": ${BASH_REMATCH[1]}}")
		# If the gateway had to retry, its first attempt may have released the lock.
		[[ $reply =~ \"(released|retried)\":true ]] || fail "a release failed: $reply"
		echo granted
		sleep 0.2
	done
}

stop_callers() {
	stop_loadgen hot-key
	grep -E '^acquires:|overtaken' "$TEST_DIR/output"
	touch "$TEST_DIR/stop-calling"
	expect_success calls
	expect_output granted
	echo "acquires over HTTP: $(wc -l < "$TEST_DIR/output") granted"
}

KEY_SET='"keys": ["shop/set-a", "shop/set-b"]'

hold_over_http() { HTTP_TOKEN=$(call acquire "{$KEY_SET, \"lease_s\": 250}" | jq -ner input.token); }

expect_http_lock_kept() {
	local reply
	reply=$(call acquire '{"key": "shop/set-b", "lease_s": 1}')
	[[ $(jq -r .code <<< "$reply") == held ]] || fail "the key set is no longer held: $reply"
	reply=$(call release "{$KEY_SET, \"token\": \"$HTTP_TOKEN\"}")
	[[ $(jq .released <<< "$reply") == true ]] || fail "the key set has another token: $reply"
	reply=$(call acquire '{"key": "shop/set-b", "lease_s": 1}')
	(($(jq -r '.token // 0' <<< "$reply") > HTTP_TOKEN)) || fail "expected a token above $HTTP_TOKEN: $reply"
}

# start_locker NAME KEY FLAG...: once it has the lock, it logs its name, and holds the lock until `expect_locks_kept`.
start_locker() {
	start_background "$1" "$PREVIOUS_BINARY" lock "shop/held/$2" "${@:3}" --lease 250 --wait 255 --config "$CALLER/client.toml" \
		-- sh -c 'echo "$1 $TICKETING_TOKEN" >> "$2/grants"; until [ -e "$2/release" ]; do sleep 1; done' sh "$1" "$TEST_DIR"
}

HOLDERS=(holder reader-{1,2} permit-{1,2})

hold_and_queue() {
	local n
	rm -f "$TEST_DIR"/{grants,release}
	start_locker holder exclusive
	for n in 1 2; do
		start_locker "reader-$n" shared --shared
		start_locker "permit-$n" permits --permits 2
	done
	eventually has_grants "${#HOLDERS[@]}"
	for ((n = 1; n <= WAITERS; n++)); do
		start_locker "waiter-$n" exclusive
		eventually has_waiters "$n"
	done
	held_locks > "$TEST_DIR/held"
}

has_grants() { [[ $(wc -l < "$TEST_DIR/grants") == "$1" ]]; }
has_waiters() { [[ $(admin locks --key shop/held/exclusive --json | jq '.[0].waiting') == "$1" ]]; }

# Prints each holder's key, mode and token.
held_locks() {
	local key
	for key in exclusive shared permits; do admin locks --key "shop/held/$key" --json; done \
		| jq -r '.[] | ., .co_holders[]? | "\(.key) \(.mode) \(.token)"' | sort
}

expect_locks_kept() {
	local name
	held_locks | diff "$TEST_DIR/held" - || fail 'a lock was lost, or has another token'
	has_grants "${#HOLDERS[@]}" || fail "a waiter got a held lock: $(< "$TEST_DIR/grants")"
	eventually has_waiters "$WAITERS"
	touch "$TEST_DIR/release"
	for name in "${HOLDERS[@]}" $(seq -f waiter-%g "$WAITERS"); do expect_success "$name"; done
	grep -o '^waiter-[0-9]*' "$TEST_DIR/grants" | diff <(seq -f waiter-%g "$WAITERS") - || fail 'the waiters lost their order'
	grep -E '^(holder|waiter)' "$TEST_DIR/grants" | sort --check --unique --numeric-sort --key 2 || fail 'the tokens did not rise'
	echo "$(wc -l < "$TEST_DIR/held") holders kept their tokens, and $WAITERS waiters their order"
}
