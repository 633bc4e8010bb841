import { runInNewContext } from "node:vm";
import { Backend, CLOSED } from "./backend.js";
import type { Acquire, Grant, Release } from "./call.js";
import { Client } from "./client.js";
import { globalClock, nextTurn, realClock } from "./clock.js";
import type { Config } from "./config.js";
import {
  DismissedError,
  IndeterminateError,
  NotAcquiredError,
  TicketingError,
  UnconfirmedError,
} from "./errors.js";
import type { Hook } from "./events.js";
import { check, checkFields, type Dismissal, type QueuePosition } from "./options.js";
import type { ReleaseOutcome } from "./ticket.js";
import { ERROR_OTHER_KEYS, NO_TOPOLOGY, rejection } from "./wire.js";

const DOMAIN = `single:${NO_TOPOLOGY.clusterId}`;
const POSITION_INTERVAL_MS = 1_000;

let lastToken = 0;
let realDate: DateConstructor | undefined;

/**
 * An in-memory server for unit tests, with FIFO queues, rising tokens, leases, all modes, key sets
 * and dismissal. It opens no socket and needs no cleanup. Its waits and leases follow fake timers.
 *
 * Tokens follow the wall clock, and all fakes have one domain. So a later fake, in any process,
 * passes the fences that this one leaves in a database.
 */
export class FakeServer {
  readonly #table = new Table();

  /** Returns a new client. All clients of this server compete for the same locks. */
  client(config: Pick<Config, "onEvent"> = {}): Client {
    checkFields("setting", config, { onEvent: "function" });
    return new Client(new FakeBackend(this.#table, config.onEvent));
  }

  /** Makes the next valid acquire reject with `error`. Several calls apply in order. */
  failNext(error: TicketingError): void {
    check(
      error instanceof TicketingError,
      'expected an error such as new NotAcquiredError("held")',
    );
    this.#table.failures.push(error);
  }

  /** Ends every hold of `key`, as if an operator had released it. Key sets end as a whole. */
  lose(key: string): void {
    this.#table.remove(this.#table.granted(key));
  }
}

/** An acquire, from its arrival until it fails or its lock ends. */
interface Owner {
  readonly backend: FakeBackend;
  readonly call: Acquire;
  /** The number of keys that it has so far. */
  reserved: number;
  grant?: Grant;
  cancelTimer?: () => void;
  cancelPositionTimer?: () => void;
}

class KeyState {
  /** With the number of holders that each tolerates. */
  readonly holders = new Map<Owner, number>();
  readonly waiters = new Set<Owner>();
  firstWaitAt = Infinity;
  /** The number of grants to waiters. */
  grants = 0;

  position(owner: Owner): QueuePosition {
    const ahead = [...this.waiters].indexOf(owner);
    const waitMs = Math.round(((globalClock.now() - this.firstWaitAt) * (ahead + 1)) / this.grants);
    return { ahead, estimatedWaitMs: this.grants > 0 ? waitMs : undefined };
  }

  tryReserve(owner: Owner): boolean {
    const own = owner.call.terms.maxHolders[owner.reserved] || Infinity;
    if ([own, ...this.holders.values()].some((max) => this.holders.size >= max)) return false;
    if (this.waiters.delete(owner)) this.grants++;
    this.holders.set(owner, own);
    owner.reserved++;
    return true;
  }
}

class Table {
  readonly failures: TicketingError[] = [];
  readonly #states = new Map<string, KeyState>();
  readonly #dismissals = new Map<string, { until: number; reason: string }>();

  granted(key: string): Owner[] {
    return [...(this.#states.get(key)?.holders.keys() ?? [])].filter((owner) => owner.grant);
  }

  /**
   * Reserves keys in ascending order, until the owner has to wait or has them all. Returns false if
   * the owner was dismissed and must be removed.
   */
  advance(owner: Owner): boolean {
    const { keys, leaseMs, dismissible } = owner.call.terms;
    for (const key of keys.slice(owner.reserved)) {
      const lasting = this.#dismissals.get(key);
      if (dismissible && lasting && globalClock.now() < lasting.until) {
        reject(owner, new DismissedError(key, lasting.reason));
        return false;
      }
      const state = this.#states.get(key) ?? new KeyState();
      this.#states.set(key, state);
      if (state.waiters.size > 0 || !state.tryReserve(owner)) {
        this.#enqueue(owner, state);
        return true;
      }
    }
    endWait(owner);
    owner.cancelTimer = globalClock.after(leaseMs, () => this.remove([owner]));
    owner.grant = {
      token: nextToken(),
      domain: DOMAIN,
      validUntil: globalClock.now() + leaseMs,
    };
    owner.call.listener.succeed(owner.grant);
    return true;
  }

  fail(owners: Owner[], error: unknown): void {
    for (const owner of owners) reject(owner, error);
    this.remove(owners);
  }

  release({ keys, token, dismissal }: Release): ReleaseOutcome {
    const holder = keys
      .flatMap((key) => this.granted(key))
      .find(({ grant }) => grant?.token === token);
    if (!holder?.grant) return "not_current";
    if (holder.call.keys.join(" ") !== keys.join(" ")) throw rejection(ERROR_OTHER_KEYS);
    // A blocked event loop delays the lease's timer.
    const isCurrent = globalClock.now() < holder.grant.validUntil;
    const leaving = [holder];
    for (const [index, key] of keys.entries()) {
      if (isCurrent && dismissal && dismissal.mask & (1 << index)) {
        leaving.push(...this.#dismiss(key, dismissal));
      }
    }
    this.remove(leaving);
    return isCurrent ? "released" : "not_current";
  }

  remove(owners: Owner[]): void {
    for (let rest = owners; rest.length > 0; ) rest = this.#removeAndAdmit(rest);
  }

  /** Returns the waiters that it has rejected. */
  #dismiss(key: string, { durationMs, reason }: Dismissal): Owner[] {
    if (!reason) {
      this.#dismissals.delete(key);
      return [];
    }
    const until = Math.max(globalClock.now() + durationMs, this.#dismissals.get(key)?.until ?? 0);
    this.#dismissals.set(key, { until, reason });
    const waiters = [...(this.#states.get(key)?.waiters ?? [])];
    const dismissed = waiters.filter(({ call }) => call.terms.dismissible);
    for (const waiter of dismissed) reject(waiter, new DismissedError(key, reason));
    return dismissed;
  }

  /** Removes all the owners before it admits any waiter. Returns the sets that were dismissed. */
  #removeAndAdmit(owners: Owner[]): Owner[] {
    const dismissed: Owner[] = [];
    const changed = new Map<string, KeyState>();
    for (const owner of owners) {
      owner.cancelTimer?.();
      for (const key of owner.call.keys) {
        const state = this.#states.get(key);
        if (state?.holders.delete(owner) || state?.waiters.delete(owner)) changed.set(key, state);
      }
    }
    for (const [key, state] of changed) {
      for (const head of state.waiters) {
        if (!state.tryReserve(head)) break;
        if (!this.advance(head)) dismissed.push(head);
      }
      if (state.holders.size === 0) this.#states.delete(key);
    }
    return dismissed;
  }

  #enqueue(owner: Owner, state: KeyState): void {
    const { terms } = owner.call;
    if (terms.waitMs === 0) {
      this.fail([owner], new NotAcquiredError("held"));
      return;
    }
    state.waiters.add(owner);
    state.firstWaitAt = Math.min(state.firstWaitAt, globalClock.now());
    if (owner.cancelTimer) return;
    owner.cancelTimer = globalClock.after(
      terms.waitMs,
      () => this.fail([owner], new NotAcquiredError("timed_out")),
      true,
    );
    if (terms.watchesPosition) this.#reportPosition(owner);
  }

  /** Calls the callback if the owner has moved, and repeats that for as long as it waits. */
  #reportPosition(owner: Owner, lastAhead?: number): void {
    const { keys, listener } = owner.call;
    const position = this.#states.get(keys[owner.reserved] ?? "")?.position(owner);
    if (!position) return;
    if (position.ahead !== lastAhead) globalClock.defer(() => listener.queued(position));
    owner.cancelPositionTimer = globalClock.after(POSITION_INTERVAL_MS, () =>
      this.#reportPosition(owner, position.ahead),
    );
  }
}

function endWait(owner: Owner): void {
  owner.cancelTimer?.();
  owner.cancelPositionTimer?.();
  owner.call.stage = "ended";
  owner.backend.waiting.delete(owner.call);
}

/** Failures and releases take a turn of the event loop, so that a retry loop cannot starve it. */
function reject(owner: Owner, error: unknown): void {
  endWait(owner);
  realClock.defer(() => owner.call.listener.fail(error));
}

class FakeBackend extends Backend {
  readonly domain = DOMAIN;
  readonly problem = "";
  readonly waiting = new Map<Acquire, Owner>();
  #isStopped = false;

  constructor(
    private readonly table: Table,
    hook: Hook | undefined,
  ) {
    super(globalClock, hook);
  }

  async ready(): Promise<void> {
    if (this.isClosed) throw new NotAcquiredError("closed");
  }

  acquire(call: Acquire): void {
    const error = this.isClosed ? new NotAcquiredError("closed") : this.table.failures.shift();
    if (error) throw error;
    const owner = { backend: this, call, reserved: 0 };
    this.waiting.set(call, owner);
    if (!this.table.advance(owner)) this.table.remove([owner]);
  }

  fail(call: Acquire, error: unknown): void {
    const owner = this.waiting.get(call);
    if (owner) this.table.fail([owner], error);
  }

  release(call: Release): void {
    try {
      if (this.#isStopped) throw new UnconfirmedError(CLOSED);
      const outcome = this.table.release(call);
      realClock.defer(() => call.listener?.succeed(outcome));
    } catch (error) {
      call.listener?.fail(error);
    }
  }

  async close(): Promise<void> {
    this.isClosed = true;
    this.table.fail([...this.waiting.values()], new IndeterminateError(CLOSED));
    // Grants on their way to their callers are released in this turn.
    await nextTurn();
    this.#isStopped = true;
  }
}

/** The Unix time in microseconds, or more if this process has issued that already. */
function nextToken(): bigint {
  // Fake timers replace only this context's `Date`.
  realDate ??= runInNewContext("Date") as DateConstructor;
  lastToken = Math.max(lastToken + 1, realDate.now() * 1000);
  return BigInt(lastToken);
}
