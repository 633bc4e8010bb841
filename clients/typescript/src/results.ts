import { realClock } from "./clock.js";
import { Fifo } from "./fifo.js";
import { RESULT_SLICE_MS, RESULTS_PER_TURN_MAX } from "./limits.js";

/**
 * Delivers the results of acquires in order, each in its own macrotask. A turn of the event loop
 * delivers a limited number, so that a crowd's callers cannot hold up reads, releases and Pings.
 */
export class Results {
  readonly #deliveries = new Fifo<() => void>();
  /** The macrotasks that are scheduled. */
  #tasks = 0;
  /** Set from the first of these macrotasks until the last. */
  #sliceEnd: number | undefined;

  add(delivery: () => void): void {
    this.#deliveries.push(delivery);
    if (this.#sliceEnd === undefined) this.#schedule();
  }

  /** Resolves after the results that were added so far. */
  flush(): Promise<void> {
    return new Promise((resolve) => this.add(resolve));
  }

  #schedule(): void {
    const wanted = Math.min(this.#deliveries.size, RESULTS_PER_TURN_MAX);
    for (; this.#tasks < wanted; this.#tasks++) realClock.defer(this.#deliverOne);
  }

  readonly #deliverOne = (): void => {
    const now = realClock.now();
    this.#sliceEnd ??= now + RESULT_SLICE_MS;
    if (now < this.#sliceEnd) this.#deliveries.shift()?.();
    if (--this.#tasks > 0) return;
    this.#sliceEnd = undefined;
    this.#schedule();
  };
}
