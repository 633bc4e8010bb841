import {
  BURST_MAX_MS,
  BURST_PAUSE_MIN_MS,
  BURST_QUICK_MS,
  BURST_SIZE_MAX,
  BURST_SIZE_MIN,
} from "./limits.js";

/**
 * Limits how many async callbacks are pending at once, and pauses them.
 * `clients/rust/src/sans_io/states.md` has the rules.
 */
export class Bursts {
  /** The latest burst's callbacks that have not returned. */
  readonly #running = new Set<object>();
  /** How many of earlier bursts have not. */
  #stuck = 0;
  #size = BURST_SIZE_MIN;
  /** How many more may join the latest burst. */
  #room = 0;
  /** Whether it ran out of room before a callback returned. */
  #wasFull = false;
  #lastStartAt = 0;
  #pausedUntil = 0;
  /** The duration of the latest burst with the smallest size. */
  #baselineMs = 0;

  admits(now: number): boolean {
    if (this.#running.size > 0 && this.#room === 0) {
      if (now < this.#lastStartAt + BURST_MAX_MS) return false;
      this.#endBurst(now);
    }
    return now >= this.#pausedUntil;
  }

  start(callback: object, now: number): void {
    if (this.#running.size === 0) this.#room = Math.max(1, this.#size - this.#stuck);
    this.#running.add(callback);
    this.#room--;
    this.#wasFull = this.#room === 0;
    this.#lastStartAt = now;
  }

  end(callback: object, now: number): void {
    if (this.#running.delete(callback)) {
      this.#room = 0;
      if (this.#running.size === 0) this.#endBurst(now);
    } else {
      this.#stuck--;
      this.#pausedUntil = now + BURST_MAX_MS;
    }
  }

  #endBurst(now: number): void {
    this.#stuck += this.#running.size;
    this.#running.clear();
    const tookMs = now - this.#lastStartAt;
    if (tookMs >= BURST_PAUSE_MIN_MS) {
      this.#pausedUntil = Math.max(this.#pausedUntil, now + Math.min(tookMs, BURST_MAX_MS));
    }
    if (this.#size === BURST_SIZE_MIN) this.#baselineMs = tookMs;
    const quickMs = Math.min(Math.max(BURST_QUICK_MS, 1.5 * this.#baselineMs), BURST_MAX_MS / 2);
    this.#size =
      this.#wasFull && tookMs < quickMs
        ? Math.min(2 * this.#size, BURST_SIZE_MAX)
        : Math.max(this.#size / 2, BURST_SIZE_MIN);
  }
}
