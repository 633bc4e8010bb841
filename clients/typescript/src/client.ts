import { Backend } from "./backend.js";
import { Release } from "./call.js";
import { type Config, loadConfig, Settings } from "./config.js";
import { Core } from "./core.js";
import { HANDSHAKE_TIMEOUT_MS } from "./limits.js";
import {
  type AcquireOptions,
  checkFencingToken,
  checkKeys,
  checkRange,
  type Keys,
} from "./options.js";
import type { ReleaseOutcome, Ticket } from "./ticket.js";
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
  readonly #backend: Backend;
  #closing: Promise<void> | undefined;

  /**
   * Starts connecting in the background.
   *
   * @throws {@link InvalidArgumentError} if the configuration is invalid.
   */
  constructor(config: Config);
  /** @internal */
  constructor(backend: Backend);
  constructor(source: Config | Backend) {
    this.#backend = source instanceof Backend ? source : new Core(new Settings(source));
  }

  /**
   * Creates a client from a `client.toml` and any `overrides`, such as `onEvent`. The environment
   * variable `TICKETING_CLIENT_TOKEN` takes precedence over a token file.
   *
   * @throws {@link InvalidArgumentError} if a file is unreadable or a setting is invalid.
   */
  static fromFile(path: string, overrides: Partial<Config> = {}): Client {
    return new Client(loadConfig(path, overrides));
  }

  /**
   * The server or cluster that issues the tokens. They are comparable only within one domain. It is
   * undefined while a single server is not connected.
   */
  get domain(): string | undefined {
    return this.#backend.domain;
  }

  /**
   * Waits for a connection, which is useful for checking the configuration at startup.
   *
   * @throws {@link InvalidArgumentError} if every server refuses the client, or else
   * {@link NotAcquiredError} with the connection errors.
   */
  async ready(timeoutMs = HANDSHAKE_TIMEOUT_MS): Promise<void> {
    await this.#backend.ready(checkRange("timeoutMs", timeoutMs, 0, TIMEOUT_MAX_MS));
  }

  /**
   * Acquires a lock. Settles at most 0.5 s after the wait ends, or within 5 s if the wait is 0,
   * unless the client is behind.
   *
   * @throws {@link NotAcquiredError}, {@link IndeterminateError}, {@link InvalidArgumentError}, or
   * the reason of `options.signal`.
   */
  acquire(keys: Keys, options: AcquireOptions): Promise<Ticket> {
    return new Promise((resolve, reject) => {
      new Waiter(this.#backend, keys, options, resolve, reject).start();
    });
  }

  /**
   * Runs `work` under a lock, releases the lock, and returns the work's result.
   *
   * @throws An error of {@link Client.acquire} or of `work`, or else {@link LockLostError} if the
   * lock was lost before its release, even if the work itself released it. Work that is still
   * pending 3 s after the lease gets that error without being awaited or stopped.
   */
  async withLock<T>(
    keys: Keys,
    options: AcquireOptions,
    work: (ticket: Ticket) => T | PromiseLike<T>,
  ): Promise<T> {
    const ticket = await this.acquire(keys, options);
    let result: T;
    try {
      // A task queue that drops a task never settles its promise.
      result = await Promise.race([work(ticket), ticket.overdue()]);
    } catch (error) {
      // The work's own error takes precedence over a LockLostError.
      await ticket[Symbol.asyncDispose]().catch(() => {});
      throw error;
    }
    await ticket[Symbol.asyncDispose]();
    return result;
  }

  /**
   * Like {@link Ticket.release}, for a lock that any process acquired; see {@link Ticket.detach}.
   * A string `token` is decimal.
   *
   * @throws {@link UnconfirmedError}, or {@link InvalidArgumentError} if an argument is invalid or
   * the token holds a different key set.
   */
  release(keys: Keys, token: number | bigint | string): Promise<ReleaseOutcome> {
    return new Promise((succeed, fail) => {
      this.#backend.release(
        new Release(checkKeys(keys).keys, checkFencingToken(token), { succeed, fail }),
      );
    });
  }

  /**
   * Rejects and cancels pending acquires, waits up to 5 s for pending releases and cancellations,
   * disconnects, and waits up to 1 s for the hook. Release your tickets first: they are left to
   * expire, because their work may still be running.
   */
  close(): Promise<void> {
    this.#closing ??= this.#backend.close().then(() => this.#backend.reporter.flush());
    return this.#closing;
  }

  /** Calls {@link Client.close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
