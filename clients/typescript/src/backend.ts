import type { Acquire, Release } from "./call.js";
import type { Clock } from "./clock.js";
import { type Hook, Reporter } from "./events.js";

export const CLOSED = "the client was closed";

/** Executes a client's validated calls, on servers or in a fake. */
export abstract class Backend {
  readonly reporter: Reporter;
  isClosed = false;
  abstract readonly domain: string | undefined;
  /** The connection errors that may keep requests from the leader, or "". */
  abstract readonly problem: string;

  constructor(
    readonly clock: Clock,
    hook: Hook | undefined,
  ) {
    this.reporter = new Reporter(hook, clock);
  }

  /** Runs code that settles a caller's promise soon, but outside the current call stack. */
  deliver(delivery: () => void): void {
    this.clock.defer(delivery);
  }

  abstract ready(timeoutMs: number): Promise<void>;
  /** Throws if the call cannot start. */
  abstract acquire(call: Acquire): void;
  /** Cancels an acquire, unless it has ended. */
  abstract fail(call: Acquire, error: unknown): void;
  abstract release(call: Release): void;
  abstract close(): Promise<void>;
}
