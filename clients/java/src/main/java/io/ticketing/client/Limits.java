package io.ticketing.client;

import java.time.Duration;

/** Limits and timeouts. {@code clients/rust/src/sans_io/states.md} shows where each one applies. */
final class Limits {
  static final long NEVER = Long.MAX_VALUE;
  static final long NS_PER_MS = 1_000_000;

  /** The credit for time in the queue, which allows for a server clock that runs fast. */
  static final long NS_PER_QUEUED_MS = 999_000;

  static final int KEY_MAX_BYTES = 128;
  static final int KEYS_MAX = 16;
  static final int PERMITS_MAX = 65_535;
  static final int REASON_MAX_BYTES = 64;
  static final int NAME_MAX_BYTES = 64;
  static final int TOKEN_MIN_BYTES = 16;
  static final int FILE_MAX_BYTES = 4 << 20;
  static final Duration WAIT_MAX = Duration.ofSeconds(255);
  static final Duration LEASE_MIN = Duration.ofSeconds(1);
  static final Duration LEASE_MAX = Duration.ofSeconds(250);
  static final Duration DISMISSAL_MAX = Duration.ofSeconds(60);

  static final int ACQUIRES_MAX = 16_384;

  /** Pending releases and Cancels. */
  static final int RELEASES_MAX = 16_384;

  /** Unanswered requests per connection, including abandoned ones; the server's default. */
  static final int IN_FLIGHT_MAX = 32_768;

  static final int IN_FLIGHT_RELEASE_RESERVE = 4_096;
  static final int CHUNK_BYTES = 64 << 10;

  /** An upper bound on the size of a request. */
  static final int FRAME_MAX_BYTES = 64 + REASON_MAX_BYTES + KEYS_MAX * (3 + KEY_MAX_BYTES);

  static final int SEEDS_MAX = 16;
  static final int SLOTS_MAX = 5;
  static final int ADDRESS_MAX_BYTES = 259;

  /** One per slot, and one for its predecessor's outstanding replies. */
  static final int DISCOVERED_LINKS_MAX = 2 * SLOTS_MAX;

  static final int TLS_PROBE_AFTER_MS = 500;
  static final int TLS_PROBE_POLL_MS = 20;
  static final int HANDSHAKE_TIMEOUT_MS = 10_000;
  static final long RECONNECT_MIN_NS = 100 * NS_PER_MS;
  static final long RECONNECT_MAX_NS = 3_200 * NS_PER_MS;
  static final long SEED_GRACE_NS = 100 * NS_PER_MS;
  static final long PING_INTERVAL_NS = 500 * NS_PER_MS;

  static final long RETRY_MIN_NS = 10 * NS_PER_MS;
  static final long ACQUIRE_RETRY_MAX_NS = 100 * NS_PER_MS;
  static final long RELEASE_RETRY_MAX_NS = 200 * NS_PER_MS;
  static final long RELEASE_TIMEOUT_NS = 5_000 * NS_PER_MS;
  static final long TRY_SEND_WINDOW_NS = 4_500 * NS_PER_MS;
  static final long TRY_TIMEOUT_NS = 5_000 * NS_PER_MS;
  static final long SEND_WINDOW_MIN_NS = 250 * NS_PER_MS;
  static final long REPLY_GRACE_NS = 250 * NS_PER_MS;
  static final long OLD_LEADER_GRACE_NS = 250 * NS_PER_MS;
  static final long SWEEP_INTERVAL_NS = 10 * NS_PER_MS;

  /** A timer this late means that the process was paused. Readers then get as long to catch up. */
  static final long PAUSE_NS = 250 * NS_PER_MS;

  /** A deadline is postponed in these steps while the client is behind with reading or sending. */
  static final long CATCH_UP_INTERVAL_NS = 50 * NS_PER_MS;

  static final int CATCH_UPS_MAX = 600;

  /** A read this large suggests a backlog. It is less than the largest TLS record. */
  static final int FLOOD_BYTES = 8 << 10;

  /** How long to wait for the rest of a backlog, which TCP may have to retransmit. */
  static final long FLOOD_TAIL_NS = 1_000 * NS_PER_MS;

  /** How often other threads check that the timer thread does its work. */
  static final long WATCHDOG_NS = 500 * NS_PER_MS;

  /** How long after its lease a scope still waits for its work, whose own error says more. */
  static final long WORK_GRACE_NS = 3_000 * NS_PER_MS;

  /** How long an asynchronous result waits for its acquire's {@code onQueued} to return. */
  static final long ON_QUEUED_GRACE_NS = 250 * NS_PER_MS;

  /** A waiter with fewer than this many ahead is near the front. */
  static final int FRONT_WAITERS = 100;

  /** How many {@code onQueued} callbacks run at once. */
  static final int BURST_SIZE_MIN = 8;

  static final int BURST_SIZE_MAX = 128;

  /** A burst that is shorter than this needs no pause. */
  static final long BURST_PAUSE_MIN_NS = NS_PER_MS;

  /** After a burst that is shorter than this, the next may be larger. */
  static final long BURST_QUICK_NS = 125 * NS_PER_MS;

  /** The longest wait for a burst's callbacks, and the longest pause. */
  static final long BURST_MAX_NS = 1_000 * NS_PER_MS;

  /** Events that wait for the hook and, separately, messages that wait for the logger. */
  static final int EVENTS_MAX = 16_384;

  static final long FLUSH_TIMEOUT_NS = 1_000 * NS_PER_MS;

  /** Callbacks that can block at once. Further ones wait for a thread. */
  static final int WORKERS_MAX = ACQUIRES_MAX;

  /** Idle workers that an open client keeps, in case the process reaches its thread limit. */
  static final int WORKERS_RESERVE = 2;

  static final int WORKERS_IDLE_MAX = 64;
  static final long WORKER_IDLE_NS = 1_000 * NS_PER_MS;
  static final long THREAD_RETRY_NS = 100 * NS_PER_MS;

  private Limits() {}
}
