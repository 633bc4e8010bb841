import { type Config, loadConfig, Settings } from "./config.js";
import { Core } from "./core.js";
import { HANDSHAKE_TIMEOUT_MS } from "./limits.js";
import { type AcquireOptions, checkRange, type Keys } from "./options.js";
import type { Ticket } from "./ticket.js";
import { Waiter } from "./waiter.js";

/** Node fires a longer timeout immediately. */
const TIMEOUT_MAX_MS = 2 ** 31 - 1;

/**
 * A client of one server or cluster. Create one per process. It reconnects by itself.
 *
 * @example
 * ```ts
 * const client = Client.fromFile("client.toml");
 * const options = { leaseMs: 5_000, waitMs: 60_000 };
 * await client.withLock("seat/A-12", options, (ticket) => sell("A-12", ticket.token));
 * ```
 */
export class Client {
  readonly #core: Core;
  #closing: Promise<void> | undefined;

  /**
   * Starts connecting in the background.
   *
   * @throws {@link InvalidArgumentError} if the configuration is invalid.
   */
  constructor(config: Config) {
    this.#core = new Core(new Settings(config));
  }

  /** Creates a client from a `client.toml`; see {@link loadConfig}. */
  static fromFile(path: string): Client {
    return new Client(loadConfig(path));
  }

  /** The server or cluster that issues the tokens. They are comparable only within one domain. */
  get domain(): string {
    return this.#core.settings.domain;
  }

  /**
   * Waits for a connection, which is useful for checking the configuration at startup.
   *
   * @throws {@link InvalidArgumentError} if every server refuses the client, or else
   * {@link NotAcquiredError} with the connection errors.
   */
  async ready(timeoutMs = HANDSHAKE_TIMEOUT_MS): Promise<void> {
    await this.#core.ready(checkRange("timeoutMs", timeoutMs, 0, TIMEOUT_MAX_MS));
  }

  /**
   * Acquires a lock. Settles at most 0.5 s after the wait ends, or within 5 s if the wait is 0.
   *
   * @throws {@link NotAcquiredError}, {@link IndeterminateError}, {@link InvalidArgumentError}, or
   * the reason of `options.signal`.
   */
  acquire(keys: Keys, options: AcquireOptions): Promise<Ticket> {
    return new Promise((resolve, reject) => {
      new Waiter(this.#core, keys, options, resolve, reject).start();
    });
  }

  /**
   * Runs `work` under a lock, releases the lock, and returns the work's result.
   *
   * @throws An error of {@link Client.acquire} or of `work`, or else {@link LockLostError} if the
   * lock was lost before the work ended.
   */
  async withLock<T>(
    keys: Keys,
    options: AcquireOptions,
    work: (ticket: Ticket) => T | PromiseLike<T>,
  ): Promise<T> {
    const ticket = await this.acquire(keys, options);
    try {
      return await work(ticket);
    } catch (error) {
      // Releasing here keeps a LockLostError from replacing the work's own error.
      await ticket.release().catch((unconfirmed) => process.emitWarning(unconfirmed));
      throw error;
    } finally {
      await ticket[Symbol.asyncDispose]();
    }
  }

  /**
   * Rejects and cancels pending acquires, waits up to 5 s for pending releases and cancellations,
   * and disconnects. Release your tickets first: they are left to expire, because their work may
   * still be running.
   */
  close(): Promise<void> {
    this.#closing ??= this.#core.close();
    return this.#closing;
  }

  /** Calls {@link Client.close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
