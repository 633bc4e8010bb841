import type { Acquire } from "./call.js";
import { realClock } from "./clock.js";
import { POSITION_PAUSE_MAX_MS, POSITION_SLICE_MS } from "./limits.js";
import type { QueuePosition } from "./options.js";

/**
 * Passes each waiter's newest position to its callback. The waiters take turns, and after a slice
 * of callbacks the event loop gets as much time for other work.
 */
export class Positions {
  /** A newer position keeps the turn of the one that it replaces. */
  readonly #undelivered = new Map<Acquire, QueuePosition>();
  #isScheduled = false;

  offer(call: Acquire, position: QueuePosition): void {
    this.#undelivered.set(call, position);
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    realClock.defer(this.#deliverSlice);
  }

  withdraw(call: Acquire): void {
    this.#undelivered.delete(call);
  }

  readonly #deliverSlice = (): void => {
    const startedAt = realClock.now();
    for (const [call, position] of this.#undelivered) {
      this.#undelivered.delete(call);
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
