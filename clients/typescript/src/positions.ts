import type { Acquire } from "./call.js";
import { realClock } from "./clock.js";
import { FRONT_WAITERS, POSITION_PAUSE_MAX_MS, POSITION_SLICE_MS } from "./limits.js";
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

  /** Ends once both maps are empty. A new iterator for each entry would scan the deleted ones. */
  *#takeInTurn(): Generator<[Acquire, QueuePosition]> {
    const [front, back] = [this.#front.entries(), this.#back.entries()];
    while (this.#front.size + this.#back.size > 0) {
      const isBack = this.#front.size === 0 || (this.#isBackNext && this.#back.size > 0);
      this.#isBackNext = !this.#isBackNext;
      const entry = (isBack ? back : front).next().value as [Acquire, QueuePosition];
      this.withdraw(entry[0]);
      yield entry;
    }
  }

  readonly #deliverSlice = (): void => {
    const startedAt = realClock.now();
    for (const [call, position] of this.#takeInTurn()) {
      call.listener.queued(position);
      const busyMs = realClock.now() - startedAt;
      if (busyMs >= POSITION_SLICE_MS) {
        const pauseMs = Math.min(busyMs, POSITION_PAUSE_MAX_MS);
        realClock.after(pauseMs, () => realClock.defer(this.#deliverSlice));
        return;
      }
    }
    this.#isScheduled = false;
  };
}
