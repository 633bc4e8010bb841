/**
 * A timeout that lets the event loop read its sockets before the action runs. Otherwise a reply
 * that arrived while the loop was blocked would be reported as missing.
 */
export class Timer {
  readonly #timeout: NodeJS.Timeout;
  #immediate: NodeJS.Immediate | undefined;

  constructor(delayMs: number, action: () => void) {
    const fire = () => {
      this.#immediate = setImmediate(action);
    };
    this.#timeout = setTimeout(fire, Math.max(Math.ceil(delayMs), 1));
  }

  /** Lets the process exit before the timer fires. */
  unref(): this {
    this.#timeout.unref();
    return this;
  }

  cancel(): void {
    clearTimeout(this.#timeout);
    clearImmediate(this.#immediate);
  }
}
