import { createHmac } from "node:crypto";
import net from "node:net";
import tls from "node:tls";
import type { Endpoint, Settings } from "./config.js";
import { HANDSHAKE_TIMEOUT_MS, PING_INTERVAL_MS } from "./limits.js";
import { Timer } from "./timer.js";
import {
  decodeFrames,
  encodeHello,
  type Frame,
  PING,
  ProtocolError,
  SLOT_UNKNOWN,
} from "./wire.js";

const HELLO_BYTES = 28;
const HEARTBEAT_RESOLUTION_MS = 100;
const KEEPALIVE_IDLE_MS = 10_000;

/** A handshake failure that suggests a misconfigured client. */
export class RefusedError extends Error {}

export interface ConnectionOwner {
  readonly endpoint: Endpoint;
  readonly index: number;
  readonly awaitsReply: boolean;
  /** An exception closes the connection. */
  onFrame(frame: Frame): void;
  onDrain(): void;
  onClose(error: Error): void;
}

/** One socket, with its handshake, framing and heartbeats. It does not keep the process alive. */
export class Connection {
  readonly #socket: net.Socket;
  #stage: "dialing" | "tls" | "hello" | "verdict" | "frames" | "closed" = "dialing";
  #unread: Buffer = Buffer.alloc(0);
  /** The handshake timeout, and later the next heartbeat. */
  #timer: Timer | undefined;
  #sentAt = 0;
  #pingedAt = 0;
  #silentSince = 0;

  constructor(
    private readonly settings: Settings,
    private readonly owner: ConnectionOwner,
  ) {
    this.#socket = dial(owner.endpoint, settings.tls).setNoDelay().unref();
    this.#socket
      .on("connect", () => {
        this.#stage = settings.tls ? "tls" : "hello";
      })
      .on("secureConnect", () => {
        this.#stage = "hello";
      })
      .on("data", (bytes) => this.#onData(bytes))
      .on("drain", () => owner.onDrain())
      .on("error", (error) => this.#fail(error))
      .on("end", () => this.#fail(new Error("closed by the server")));
    const timeOut = () => this.#fail(new Error(`no handshake within ${HANDSHAKE_TIMEOUT_MS} ms`));
    this.#timer = new Timer(HANDSHAKE_TIMEOUT_MS, timeOut).unref();
  }

  get isCongested(): boolean {
    return this.#socket.writableNeedDrain;
  }

  /** If the connection was idle, the server's silence until now does not count. */
  write(bytes: Buffer, wasIdle = false): void {
    this.#socket.write(bytes);
    this.#sentAt = performance.now();
    if (wasIdle) this.#silentSince = this.#sentAt;
    if (!this.#timer) this.#scheduleHeartbeat();
  }

  /** Closes the socket without notifying the owner. */
  close(): void {
    this.#stage = "closed";
    this.#timer?.cancel();
    this.#socket.destroy();
  }

  #fail(error: Error): void {
    if (this.#stage === "closed") return;
    // A host name with several addresses fails with an AggregateError that has no message.
    if (error instanceof AggregateError) error.message = error.errors.join("; ");
    if (this.#stage === "tls") {
      error.message = `TLS: ${error.message.trim()}; check the CA, the host name and that the server has TLS on`;
    }
    this.close();
    this.owner.onClose(error);
  }

  #onData(bytes: Buffer): void {
    this.#silentSince = performance.now();
    let input = this.#unread.length > 0 ? Buffer.concat([this.#unread, bytes]) : bytes;
    try {
      if (this.#stage === "hello" && input.length >= HELLO_BYTES) {
        this.#onHello(input.subarray(0, HELLO_BYTES));
        input = input.subarray(HELLO_BYTES);
      }
      if (this.#stage === "verdict" && input.length > 0) {
        this.#onVerdict(input.readUInt8());
        input = input.subarray(1);
      }
      if (this.#stage === "frames") {
        input = input.subarray(decodeFrames(input, (frame) => this.owner.onFrame(frame)));
      }
      this.#unread = input;
    } catch (error) {
      this.#fail(error as Error);
    }
  }

  #onHello(hello: Buffer): void {
    const { isCluster, token, fingerprint } = this.settings;
    if (hello.toString("latin1", 0, 10) !== "TCKCLI3\0\0\x03") {
      throw new RefusedError(
        "the server does not speak Ticketing's wire version 3; check the port",
      );
    }
    const slot = isCluster ? this.owner.index : SLOT_UNKNOWN;
    if (hello[10] !== Number(isCluster) || hello[11] !== slot) {
      const mismatch = `expected ${describe(slot)}, found ${describe(hello.readUInt8(11))}`;
      throw new RefusedError(`${mismatch}; check the identity and the order of the addresses`);
    }
    const [versionAndMode, slotAndNonce] = [hello.subarray(8, 11), hello.subarray(11)];
    const hmac = createHmac("sha256", token).update("TCK/CLIENT/AUTH3").update(versionAndMode);
    this.#socket.write(hmac.update(fingerprint).update(slotAndNonce).digest());
    this.#stage = "verdict";
  }

  #onVerdict(verdict: number): void {
    if (verdict === 0) {
      throw new RefusedError("refused; check the client token and, in a cluster, the identity");
    }
    if (verdict !== 1) throw new ProtocolError(`invalid handshake result ${verdict}`);
    this.#stage = "frames";
    this.#timer?.cancel();
    this.#timer = undefined;
    this.write(encodeHello(this.settings.clientId, this.settings.name));
  }

  #scheduleHeartbeat(): void {
    this.#timer = new Timer(HEARTBEAT_RESOLUTION_MS, () => this.#heartbeat()).unref();
  }

  #heartbeat(): void {
    const now = performance.now();
    const quietSince = Math.max(Math.min(this.#sentAt, this.#silentSince), this.#pingedAt);
    if (!this.owner.awaitsReply) {
      this.#timer = undefined;
    } else if (now - this.#silentSince >= this.settings.silenceTimeoutMs) {
      this.#fail(new Error(`the server was silent for ${this.settings.silenceTimeoutMs} ms`));
    } else {
      if (now - quietSince >= PING_INTERVAL_MS && !this.isCongested) {
        this.#pingedAt = now;
        this.write(PING);
      }
      this.#scheduleHeartbeat();
    }
  }
}

function dial({ host, port }: Endpoint, options: tls.ConnectionOptions | undefined): net.Socket {
  const servername = net.isIP(host) ? undefined : host;
  const socket = options
    ? tls.connect({ servername, ...options, host, port })
    : net.connect({ host, port });
  return socket.setKeepAlive(true, KEEPALIVE_IDLE_MS);
}

function describe(slot: number): string {
  return slot === SLOT_UNKNOWN ? "a single node" : `slot ${slot} of a cluster`;
}
