export const WAIT_MAX_MS = 255_000;
export const LEASE_MIN_MS = 1_000;
export const LEASE_MAX_MS = 250_000;
export const DISMISSAL_MAX_MS = 60_000;
export const KEY_MAX_BYTES = 128;
export const SET_KEYS_MAX = 16;
export const PERMITS_MAX = 65_535;
export const REASON_MAX_BYTES = 64;
export const TOKEN_MIN_BYTES = 16;
export const NAME_MAX_BYTES = 64;
export const FILE_MAX_BYTES = 4 << 20;

export const SEEDS_MAX = 16;
export const SLOTS_MAX = 5;
export const ADDRESS_MAX_BYTES = 259;
/** One per slot, and one for its predecessor's outstanding replies. */
export const DISCOVERED_LINKS_MAX = 2 * SLOTS_MAX;

/** Events that wait for a slow hook. */
export const EVENTS_MAX = 16_384;
/** After this long in the hook, the event loop gets a turn. */
export const HOOK_SLICE_MS = 5;
export const HOOK_FLUSH_MS = 1_000;

/** After this long in callers' code, or this many results, the event loop gets a turn. */
export const RESULT_SLICE_MS = 20;
export const RESULTS_PER_TURN_MAX = 256;
/** After delivering positions for this long or more, the client pauses them for as long. */
export const POSITION_SLICE_MS = 1;
export const POSITION_PAUSE_MAX_MS = 250;
/** A waiter with fewer than this many ahead is near the front. */
export const FRONT_WAITERS = 100;
/** How many async callbacks are pending at once. */
export const BURST_SIZE_MIN = 8;
export const BURST_SIZE_MAX = 128;
/** A burst that is shorter than this needs no pause. */
export const BURST_PAUSE_MIN_MS = 1;
/** After a burst that is shorter than this, the next may be larger. */
export const BURST_QUICK_MS = 125;
/** The longest wait for a burst's callbacks, and the longest pause. */
export const BURST_MAX_MS = 1_000;
/** How often waiting positions check whether a burst and its pause have ended. */
export const BURST_POLL_MS = 5;
export const DEADLINE_RESOLUTION_MS = 10;

/** Limits a client's concurrent acquires and, separately, its releases and Cancels. */
export const PENDING_MAX = 65_536;
/** The server's default limit on unanswered requests per connection. Further ones wait here. */
export const IN_FLIGHT_MAX = 32_768;
export const IN_FLIGHT_FOR_RELEASES_MAX = IN_FLIGHT_MAX + 4_096;
export const WRITE_BATCH_BYTES = 65_536;

// clients/rust/src/sans_io/states.md explains these timeouts.
export const HANDSHAKE_TIMEOUT_MS = 10_000;
export const RECONNECT_MIN_MS = 100;
export const RECONNECT_MAX_MS = 3_200;
export const SEED_GRACE_MS = 100;
export const TLS_PROBE_AFTER_MS = 500;
export const PING_INTERVAL_MS = 500;
export const SILENCE_DEFAULT_MS = 3_000;
export const SILENCE_MIN_MS = 1_000;
export const SILENCE_MAX_MS = 3_600_000;

export const RETRY_MIN_MS = 10;
export const ACQUIRE_RETRY_MAX_MS = 100;
export const RELEASE_RETRY_MAX_MS = 200;
export const SEND_WINDOW_MIN_MS = 250;
export const REPLY_GRACE_MS = 250;
export const OLD_LEADER_GRACE_MS = 250;
export const TRY_SEND_WINDOW_MS = 4_500;
export const TRY_TIMEOUT_MS = 5_000;
export const RELEASE_TIMEOUT_MS = 5_000;
export const CATCH_UP_INTERVAL_MS = 50;
export const CATCH_UPS_MAX = 600;
/** A read this large suggests a backlog. It is less than the largest TLS record. */
export const FLOOD_BYTES = 8_192;
/** How long to wait for the rest of a backlog, which TCP may have to retransmit. */
export const FLOOD_TAIL_MS = 1_000;

/** How long after its lease a scope still waits for its work, whose own error says more. */
export const WORK_GRACE_MS = 3_000;
