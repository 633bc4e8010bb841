import { CallQueue, type Request } from "./call.js";
import type { Endpoint, Settings } from "./config.js";
import { Connection, type ConnectionOwner, RefusedError } from "./connection.js";
import { RECONNECT_MAX_MS, RECONNECT_MIN_MS, REFUSED_PAUSE_MS } from "./limits.js";
import { answers, type Frame, ProtocolError, type Reply, SLOT_UNKNOWN } from "./wire.js";

export interface LinkOwner {
  readonly hasAcquires: boolean;
  onUp(link: Link): void;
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
  connection: Connection;
  /** Whether the server has replied to Hello. */
  isUp = false;
  isRefused = false;
  /** Why the link is not up. */
  problem: string;
  /** The last term that this server announced. */
  term = 0n;
  #upSince = 0;
  #backoffMs = 0;
  #redial: NodeJS.Timeout | undefined;
  #isBackingOff = false;

  /** In a cluster, `index` is the node's slot. */
  constructor(
    readonly index: number,
    readonly endpoint: Endpoint,
    private readonly settings: Settings,
    private readonly owner: LinkOwner,
  ) {
    this.problem = `${endpoint.address}: not connected yet`;
    this.connection = new Connection(settings, this);
  }

  get awaitsReply(): boolean {
    return !this.isUp || this.requests.size > 0;
  }

  /** Shortens the reconnect backoff, because an acquire is waiting. */
  hurry(): void {
    if (this.#isBackingOff) this.#redialAfter(RECONNECT_MIN_MS);
  }

  close(): void {
    this.isUp = false;
    clearTimeout(this.#redial);
    this.connection.close();
  }

  onFrame(frame: Frame): void {
    if ("slot" in frame) this.#checkSlot(frame.slot);
    if ("id" in frame) this.#onReply(frame);
    if (frame.type === "hello") this.#onHello();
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
    if (this.isUp && performance.now() - this.#upSince >= RECONNECT_MAX_MS) this.#backoffMs = 0;
    this.isUp = false;
    this.isRefused = error instanceof RefusedError;
    this.problem = `${this.endpoint.address}: ${error.message}`;
    this.owner.onDown(this);
    this.requests.clear();
    this.#backoffMs = Math.min(2 * this.#backoffMs || RECONNECT_MIN_MS, RECONNECT_MAX_MS);
    this.#redialAfter(this.isRefused ? REFUSED_PAUSE_MS : this.#backoffMs);
    if (this.owner.hasAcquires) this.hurry();
  }

  #checkSlot(slot = SLOT_UNKNOWN): void {
    const { isCluster, endpoints } = this.settings;
    if (slot !== SLOT_UNKNOWN && !(isCluster && slot < endpoints.length)) {
      throw new ProtocolError(`invalid leader slot ${slot}`);
    }
  }

  #onHello(): void {
    if (this.isUp) throw new ProtocolError("a second reply to Hello");
    this.isUp = true;
    this.isRefused = false;
    this.#upSince = performance.now();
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
    const dial = () => {
      this.#isBackingOff = false;
      this.connection = new Connection(this.settings, this);
    };
    clearTimeout(this.#redial);
    this.#isBackingOff = pauseMs > RECONNECT_MIN_MS && !this.isRefused;
    this.#redial = setTimeout(dial, pauseMs * (1 - Math.random() / 2)).unref();
  }
}
