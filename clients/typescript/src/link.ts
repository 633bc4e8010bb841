import { CallQueue, type Request } from "./call.js";
import { isNextTickFaked, realClock } from "./clock.js";
import type { Settings } from "./config.js";
import { Connection, type ConnectionOwner, RefusedError } from "./connection.js";
import { type Reporter, warn } from "./events.js";
import { RECONNECT_MAX_MS, RECONNECT_MIN_MS, SLOTS_MAX } from "./limits.js";
import {
  answers,
  type Frame,
  NO_TOPOLOGY,
  ProtocolError,
  type Reply,
  SLOT_UNKNOWN,
  type Topology,
} from "./wire.js";

export interface LinkOwner {
  readonly reporter: Reporter;
  onUp(link: Link): void;
  onTopology(): void;
  onSilent(since: number): void;
  /** The link's requests are forgotten after this call. */
  onDown(link: Link): void;
  onNotice(link: Link, slot: number): void;
  onReply(request: Request, reply: Reply): void;
  scheduleFlush(): void;
}

/** The successive connections to one address. */
export class Link implements ConnectionOwner {
  readonly requests = new Map<number, Request>();
  readonly readyCancels = new CallQueue();
  connection: Connection | undefined;
  /** Whether the server has replied to Hello. */
  isUp = false;
  /** Whether the last attempt to connect ended in a configuration error. */
  isRefused = false;
  /** Whether another node has taken over this server's slot. */
  isReplaced = false;
  /** False if other links do its job. A seed then redials slowly, and any other link closes. */
  isWanted = true;
  /** Why the last connection or attempt ended. */
  cause: string | undefined;
  slot = SLOT_UNKNOWN;
  topology = NO_TOPOLOGY;
  /** The last term that this server announced. */
  term = 0n;
  #upSince = 0;
  #backoffMs = 0;
  #cancelDial: (() => void) | undefined;
  #isBackingOff = false;

  /** A seed's address is configured, not advertised. */
  constructor(
    readonly address: string,
    readonly isSeed: boolean,
    dialAfterMs: number,
    private readonly settings: Settings,
    private readonly owner: LinkOwner,
  ) {
    this.#cancelDial = realClock.after(dialAfterMs, () => this.#dial());
  }

  /** Why the link is not up. */
  get problem(): string {
    const hint = isNextTickFaked() ? "; do not fake nextTick, because Node's sockets need it" : "";
    return `${this.address}: ${this.cause ?? "not connected yet"}${hint}`;
  }

  /** Whether the link is no longer needed, and can close without losing a reply. */
  get isDrained(): boolean {
    return !this.isSeed && !this.isWanted && this.requests.size === 0;
  }

  get awaitsReply(): boolean {
    return !this.isUp || this.requests.size > 0;
  }

  serves(slot: number): boolean {
    return slot !== SLOT_UNKNOWN && slot === this.slot && !this.isReplaced;
  }

  /** Shortens the reconnect backoff, because an acquire is waiting. */
  hurry(): void {
    if (this.#isBackingOff && this.isWanted) this.#redialAfter(RECONNECT_MIN_MS);
  }

  /** Closes the link for good, without notifying the owner. */
  close(cause: string): void {
    if (this.isUp)
      this.owner.reporter.report({ type: "disconnected", address: this.address, cause });
    this.isUp = this.#isBackingOff = false;
    this.#cancelDial?.();
    this.connection?.close();
  }

  onAuthenticated(slot: number): void {
    this.slot = slot;
    this.isRefused = false;
  }

  onSilent(since: number): void {
    if (this.isUp) this.owner.onSilent(since);
  }

  onFrame(frame: Frame): void {
    if ("slot" in frame) this.#checkSlot(frame.slot);
    if ("id" in frame) this.#onReply(frame);
    if (frame.type === "hello") this.#onHello();
    if (frame.type === "topology") this.#onTopology(frame.topology);
    if ("term" in frame) {
      this.term = frame.term;
      this.owner.onNotice(this, frame.slot);
    }
    // The frame may have freed capacity or changed the route.
    this.owner.scheduleFlush();
  }

  onDrain(): void {
    this.owner.scheduleFlush();
  }

  onClose(error: Error): void {
    if (this.isUp && realClock.now() - this.#upSince >= RECONNECT_MAX_MS) this.#backoffMs = 0;
    const isNew = this.isUp || error.message !== this.cause;
    this.isUp = false;
    this.isRefused = error instanceof RefusedError;
    this.cause = error.message;
    this.connection = undefined;
    if (isNew) {
      this.owner.reporter.report({
        type: "disconnected",
        address: this.address,
        cause: this.cause,
      });
      if (!this.owner.reporter.hook) warn(`${this.problem}; reconnecting`);
    }
    this.#backoffMs = Math.min(2 * this.#backoffMs || RECONNECT_MIN_MS, RECONNECT_MAX_MS);
    this.#redialAfter(this.isRefused ? RECONNECT_MAX_MS : this.#backoffMs);
    this.owner.onDown(this);
    this.requests.clear();
  }

  #onTopology(topology: Topology): void {
    if (topology.addresses.length > (this.settings.isCluster ? SLOTS_MAX : 0)) {
      throw new ProtocolError("a topology with too many slots");
    }
    this.topology = topology;
    this.owner.onTopology();
  }

  #checkSlot(slot = SLOT_UNKNOWN): void {
    const slots = this.topology.addresses.length || SLOTS_MAX;
    if (slot !== SLOT_UNKNOWN && !(this.settings.isCluster && slot < slots)) {
      throw new ProtocolError(`invalid leader slot ${slot}`);
    }
  }

  #onHello(): void {
    if (this.isUp) throw new ProtocolError("a second reply to Hello");
    this.isUp = true;
    this.owner.reporter.report({ type: "connected", address: this.address });
    this.#upSince = realClock.now();
    this.owner.onUp(this);
  }

  #onReply(reply: Reply): void {
    const request = this.requests.get(reply.id);
    if (!request || !answers(reply, request.call)) {
      throw new ProtocolError(`unexpected reply (${reply.type}) to request ${reply.id}`);
    }
    if (reply.type !== "queued") this.requests.delete(reply.id);
    this.#backoffMs = 0;
    this.owner.onReply(request, reply);
  }

  /** Jitter shortens the pause by up to half, so that clients do not all reconnect at once. */
  #redialAfter(pauseMs: number): void {
    this.#cancelDial?.();
    this.#isBackingOff = pauseMs > RECONNECT_MIN_MS && !this.isRefused;
    this.#cancelDial = realClock.after(pauseMs * (1 - Math.random() / 2), () => this.#dial());
  }

  #dial(): void {
    this.#isBackingOff = false;
    try {
      this.connection = new Connection(this.settings, this);
    } catch (error) {
      this.onClose(error as Error);
    }
  }
}
