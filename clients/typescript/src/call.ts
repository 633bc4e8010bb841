import { realClock } from "./clock.js";
import type { Deadline } from "./deadlines.js";
import * as limits from "./limits.js";
import type { Link } from "./link.js";
import type { Dismissal, QueuePosition, Terms } from "./options.js";
import type { ReleaseOutcome } from "./ticket.js";

export type Call = Acquire | Release | Cancel;

/** One attempt of a call. It stays known until it is answered or its connection closes. */
export interface Request {
  readonly call: Call;
  readonly link: Link;
  readonly attempt: number;
  readonly sentAt: number;
  /** The link's term at `sentAt`. */
  readonly term: bigint;
  /** The number of leader notices at `sentAt`. */
  readonly notices: number;
  /** Whether another node has become the leader since `sentAt`. */
  deposed: boolean;
}

export interface Grant {
  readonly token: bigint;
  readonly domain: string;
  readonly validUntil: number;
}

export interface Listener<T> {
  succeed(value: T): void;
  fail(error: unknown): void;
}

/** The state that all calls share. Times are readings of `realClock.now()`. */
abstract class BaseCall {
  id = 0;
  stage: "ready" | "sent" | "paused" | "ended" = "ready";
  attempt = 0;
  /** The latest attempt, while it awaits its reply. */
  sent: Request | undefined;
  /**
   * Why an earlier attempt may have taken effect. It is never cleared, because a reply describes
   * only the attempt that it answers.
   */
  doubt: string | undefined;
  queue: CallQueue | undefined;
  deadline: Deadline | undefined;
  /** How often the deadline was postponed, because the client was behind. */
  catchUps = 0;
  lastPauseMs = 0;
  sendBy = Infinity;
  replyBy = Infinity;

  constructor(readonly keys: readonly string[]) {}
}

export class Acquire extends BaseCall {
  /** Undefined for wait 0. */
  readonly waitUntil: number | undefined;
  /** The first sequence number, in hex. */
  sequence: string | undefined;

  constructor(
    readonly terms: Terms,
    readonly listener: Listener<Grant> & {
      queued(position: QueuePosition): Promise<void> | undefined;
    },
  ) {
    super(terms.keys);
    const { waitMs } = terms;
    const now = realClock.now();
    if (waitMs === 0) {
      this.sendBy = now + limits.TRY_SEND_WINDOW_MS;
      this.replyBy = now + limits.TRY_TIMEOUT_MS;
    } else {
      this.waitUntil = now + waitMs;
      this.sendBy = now + Math.max(waitMs, limits.SEND_WINDOW_MIN_MS);
      this.replyBy = this.sendBy + limits.REPLY_GRACE_MS;
    }
  }
}

export class Release extends BaseCall {
  constructor(
    keys: readonly string[],
    readonly token: bigint,
    readonly listener?: Listener<ReleaseOutcome>,
    readonly dismissal?: Dismissal,
  ) {
    super(keys);
    this.sendBy = this.replyBy = realClock.now() + limits.RELEASE_TIMEOUT_MS;
  }
}

/** Only time with a ready leader counts towards a Cancel's deadline. */
export class Cancel extends BaseCall {
  readonly acquireId: number;

  constructor(acquire: Acquire) {
    super(acquire.keys.slice(0, 1));
    this.acquireId = acquire.id;
  }

  startDeadline(now: number): void {
    this.sendBy = this.replyBy = Math.min(this.sendBy, now + limits.RELEASE_TIMEOUT_MS);
  }

  clearDeadline(): void {
    this.sendBy = this.replyBy = Infinity;
  }
}

/** Calls that are ready to be sent. Iteration yields the oldest first. */
export class CallQueue {
  #calls = new Set<Call>();
  #highestId = 0;
  #isSorted = true;

  get size(): number {
    return this.#calls.size;
  }

  add(call: Call): void {
    this.#isSorted &&= call.id > this.#highestId;
    this.#highestId = Math.max(this.#highestId, call.id);
    this.#calls.add(call);
    call.queue = this;
  }

  delete(call: Call): void {
    this.#calls.delete(call);
    call.queue = undefined;
  }

  [Symbol.iterator](): Iterator<Call> {
    if (!this.#isSorted) this.#calls = new Set([...this.#calls].sort((a, b) => a.id - b.id));
    this.#isSorted = true;
    return this.#calls.values();
  }
}
