import { Bursts } from "./bursts.js";
import type { Acquire } from "./call.js";
import { realClock } from "./clock.js";
import {
  BURST_POLL_MS,
  FRONT_WAITERS,
  POSITION_PAUSE_MAX_MS,
  POSITION_SLICE_MS,
} from "./limits.js";
import type { QueuePosition } from "./options.js";

/**
 * Passes each waiter's newest position to its callback. The waiters take turns, and after a slice
 * of callbacks the event loop gets as much time for other work.
 */
export class Positions {
  /** The undelivered positions. Those near the front of a queue alternate with the others. */
  readonly #front = new Map<Acquire, QueuePosition>();
  readonly #back = new Map<Acquire, QueuePosition>();
  #isBackNext = false;
  readonly #bursts = new Bursts();
  #isScheduled = false;

  /** A newer position keeps the turn of the one that it replaces, unless it reaches the front. */
  offer(call: Acquire, position: QueuePosition): void {
    if (position.ahead < FRONT_WAITERS || this.#front.has(call)) {
      this.#back.delete(call);
      this.#front.set(call, position);
    } else {
      this.#back.set(call, position);
    }
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    realClock.defer(this.#deliverSlice);
  }

  withdraw(call: Acquire): void {
    this.#front.delete(call);
    this.#back.delete(call);
  }

  /** Needs a position to take. A new iterator for each entry would scan the deleted ones. */
  *#takeInTurn(): Generator<[Acquire, QueuePosition], never> {
    const [front, back] = [this.#front.entries(), this.#back.entries()];
    while (true) {
      const isBack = this.#front.size === 0 || (this.#isBackNext && this.#back.size > 0);
      this.#isBackNext = !this.#isBackNext;
      const entry = (isBack ? back : front).next().value as [Acquire, QueuePosition];
      this.withdraw(entry[0]);
      yield entry;
    }
  }

  readonly #deliverSlice = (): void => {
    const startedAt = realClock.now();
    const turns = this.#takeInTurn();
    let now = startedAt;
    while (this.#front.size + this.#back.size > 0) {
      if (!this.#bursts.admits(now)) {
        this.#pause(BURST_POLL_MS);
        return;
      }
      const [call, position] = turns.next().value;
      this.#track(call.listener.queued(position), now);
      now = realClock.now();
      if (now - startedAt >= POSITION_SLICE_MS) {
        this.#pause(Math.min(now - startedAt, POSITION_PAUSE_MAX_MS));
        return;
      }
    }
    this.#isScheduled = false;
  };

  /** The rest of an async callback runs outside the slice, so only a few may be pending. */
  #track(callback: Promise<void> | undefined, startedAt: number): void {
    if (!callback) return;
    this.#bursts.start(callback, startedAt);
    void callback.then(() => this.#bursts.end(callback, realClock.now()));
  }

  #pause(pauseMs: number): void {
    realClock.after(pauseMs, () => realClock.defer(this.#deliverSlice));
  }
}
