"""Limits and timeouts. `clients/rust/src/sans_io/states.md` shows where each one applies."""

import math

NEVER = math.inf

KEY_MAX_BYTES = 128
KEYS_MAX = 16
WAIT_MAX_S = 255
LEASE_MAX_S = 250
NAME_MAX_BYTES = 64
TOKEN_MIN_BYTES = 16

ACQUIRES_MAX = 16_384
# Pending releases and Cancels.
RELEASES_MAX = 16_384
# Unanswered requests per connection, including abandoned ones. These are the server's defaults.
IN_FLIGHT_MAX = 32_768
IN_FLIGHT_RELEASE_RESERVE = 4_096
# Bytes per read or write. This exceeds a TLS record, because poll() cannot see the unread rest
# of a record that has been decrypted.
CHUNK_BYTES = 64 << 10

HANDSHAKE_TIMEOUT_S = 10.0
RECONNECT_MIN_S = 0.1
RECONNECT_MAX_S = 3.2
REFUSED_RETRY_S = 30.0
PING_INTERVAL_S = 0.5
KEEPALIVE_IDLE_S = 10

RETRY_MIN_S = 0.01
ACQUIRE_RETRY_MAX_S = 0.1
RELEASE_RETRY_MAX_S = 0.2
RELEASE_TIMEOUT_S = 5.0
TRY_SEND_WINDOW_S = 4.5
TRY_TIMEOUT_S = 5.0
SEND_WINDOW_MIN_S = 0.25
REPLY_GRACE_S = 0.25
OLD_LEADER_GRACE_S = 0.25
SWEEP_INTERVAL_S = 0.01

# Scales down the queue time that the server reports, because its clock may run fast.
QUEUED_CREDIT = 0.999
