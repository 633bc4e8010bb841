"""Limits and timeouts. `clients/rust/src/sans_io/states.md` shows where each one applies."""

import math

NEVER = math.inf

KEY_MAX_BYTES = 128
KEYS_MAX = 16
WAIT_MAX_S = 255
LEASE_MIN_S = 1
LEASE_MAX_S = 250
DISMISSAL_MAX_S = 60
NAME_MAX_BYTES = 64
TOKEN_MIN_BYTES = 16
FILE_MAX_BYTES = 4 << 20
TOKEN_MAX = 2**64 - 1
PERMITS_MAX = 65_535
REASON_MAX_BYTES = 64
ADDRESS_MAX_BYTES = 259
SLOTS_MAX = 5
SEEDS_MAX = 16
# One per slot, and one for its predecessor's outstanding replies.
DISCOVERED_LINKS_MAX = 2 * SLOTS_MAX

ACQUIRES_MAX = 16_384
# Pending releases and Cancels.
RELEASES_MAX = 16_384
# Unanswered requests per connection, including abandoned ones. These are the server's defaults.
IN_FLIGHT_MAX = 32_768
IN_FLIGHT_RELEASE_RESERVE = 4_096
# Events that wait for a slow hook, or messages for a slow logger.
EVENTS_MAX = 16_384
# Bytes per read.
CHUNK_BYTES = 64 << 10
# A read this large may have found the receive buffer full, with more waiting in the server.
BACKLOG_BYTES = 8 << 10
# Bytes per write. A turn must send more calls than a busy event loop starts in that time.
OUTPUT_BYTES = 256 << 10
# Commands or timers per turn of the I/O thread, which reads and pings between turns.
TURN_JOBS_MAX = 4_096

HANDSHAKE_TIMEOUT_S = 10.0
RECONNECT_MIN_S = 0.1
RECONNECT_MAX_S = 3.2
SEED_GRACE_S = 0.1
TLS_PROBE_S = 0.5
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
# A longer pause between encoding and writing, such as a garbage collection, extends the deadlines.
WRITE_DELAY_MIN_S = 0.02
# How long deadlines wait for the rest of a backlog, which TCP may have to retransmit.
CATCH_UP_S = 1.0
# The longest that a backlog postpones a deadline.
LAG_MAX_S = 10.0

# A waiter with fewer than this many ahead is near the front.
FRONT_WAITERS = 100
# Waiters that are woken for their positions at once.
POSITION_SLICE_MAX = 16
# The least time charged for waking one of them, and the longest wait for the slice to be noticed.
POSITION_COST_S = 0.0001
POSITION_NOTICE_S = 0.1
# The share of the time that `on_queued` gets. A client is busy for `BUSY_S` after an acquire ends.
CALLBACK_SHARE_BUSY = 0.2
CALLBACK_SHARE_IDLE = 0.5
BUSY_S = 1.0
CALLBACK_CREDIT_S = 0.001
CALLBACK_PAUSE_MAX_S = 1.0
# The cost that is assumed until a callback has been measured.
CALLBACK_FIRST_COST_S = 0.05
# How many callbacks run at once.
BURST_SIZE_MIN = 8
BURST_SIZE_MAX = 128
# The durations of a burst of callbacks: one that needs no pause, one after which the next may be
# larger, and one after which its callbacks are stuck.
BURST_PAUSE_MIN_S = 0.001
BURST_QUICK_S = 0.125
BURST_MAX_S = 1.0

# A caller waits twice this long for the I/O thread beyond the call's deadline. That thread may be
# reading a backlog, or compete with thousands of others for the interpreter lock.
BACKEND_GRACE_S = LAG_MAX_S
# A native wait sees neither Ctrl-C on Windows nor an exception that another thread has raised in
# it, as Dramatiq's time limit does. So it returns to the interpreter this often.
WAIT_SLICE_S = 0.25
# With more waiting threads than this, the slices grow, so that their total cost does not.
WAIT_SLICE_THREADS = 128
# Threads that were woken, but do not have the interpreter lock yet.
WAKING_THREADS_MAX = 32
# While at least this many are waking, the I/O thread gathers their commands, for at most this long.
GATHER_THREADS_MIN = 4
GATHER_S = 0.002
POLL_S = 0.01
# Tasks whose deadlines fall into one such interval share a timer.
ALARM_INTERVAL_S = 1.0
FLUSH_TIMEOUT_S = 1.0
DISPATCHER_IDLE_S = 1.0

# Scales down the queue time that the server reports, because its clock may run fast.
QUEUED_CREDIT = 0.999
