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
import { check, checkFields } from "./options.js";
import type { ReleaseOutcome } from "./ticket.js";
import { ERROR_OTHER_KEYS, NO_TOPOLOGY, rejection } from "./wire.js";

const DOMAIN = `single:${NO_TOPOLOGY.clusterId}`;

/**
 * An in-memory server for unit tests, with FIFO queues, rising tokens, leases, all modes, key sets
 * and dismissal. It opens no socket and needs no cleanup. Its waits and leases follow fake timers.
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
      'expected an error such as new NotAcquiredError("busy")',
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
}

class KeyState {
  /** With the number of holders that each tolerates. */
  readonly holders = new Map<Owner, number>();
  readonly waiters = new Set<Owner>();

  tryReserve(owner: Owner): boolean {
    const own = owner.call.terms.maxHolders[owner.reserved] || Infinity;
    if ([own, ...this.holders.values()].some((max) => this.holders.size >= max)) return false;
    this.waiters.delete(owner);
    this.holders.set(owner, own);
    owner.reserved++;
    return true;
  }
}

class Table {
  readonly failures: TicketingError[] = [];
  readonly #states = new Map<string, KeyState>();
  #lastToken = 0n;

  granted(key: string): Owner[] {
    return [...(this.#states.get(key)?.holders.keys() ?? [])].filter((owner) => owner.grant);
  }

  /** Reserves keys in ascending order, until the owner has to wait or has them all. */
  advance(owner: Owner): void {
    const { keys, leaseMs } = owner.call.terms;
    for (const key of keys.slice(owner.reserved)) {
      const state = this.#states.get(key) ?? new KeyState();
      this.#states.set(key, state);
      if (state.waiters.size > 0 || !state.tryReserve(owner)) {
        this.#enqueue(owner, state);
        return;
      }
    }
    endWait(owner);
    owner.cancelTimer = globalClock.after(leaseMs, () => this.remove([owner]));
    owner.grant = {
      token: ++this.#lastToken,
      domain: DOMAIN,
      validUntil: globalClock.now() + leaseMs,
    };
    owner.call.listener.succeed(owner.grant);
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
      if (!isCurrent || !dismissal || !(dismissal.mask & (1 << index))) continue;
      for (const waiter of this.#states.get(key)?.waiters ?? []) {
        if (!waiter.call.terms.dismissible) continue;
        reject(waiter, new DismissedError(key, dismissal.reason));
        leaving.push(waiter);
      }
    }
    this.remove(leaving);
    return isCurrent ? "released" : "not_current";
  }

  /** Removes all the owners before it admits any waiter. */
  remove(owners: Owner[]): void {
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
        this.advance(head);
      }
      if (state.holders.size === 0) this.#states.delete(key);
    }
  }

  #enqueue(owner: Owner, { waiters }: KeyState): void {
    const { terms, listener } = owner.call;
    if (terms.waitMs === 0) {
      this.fail([owner], new NotAcquiredError("busy"));
      return;
    }
    const ahead = waiters.size;
    waiters.add(owner);
    if (owner.cancelTimer) return;
    owner.cancelTimer = globalClock.after(
      terms.waitMs,
      () => this.fail([owner], new NotAcquiredError("timed_out")),
      true,
    );
    globalClock.defer(() => listener.queued(ahead));
  }
}

function endWait(owner: Owner): void {
  owner.cancelTimer?.();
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
    this.table.advance(owner);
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
