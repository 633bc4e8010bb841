import { createHmac } from "node:crypto";
import net from "node:net";
import tls from "node:tls";
import { type Endpoint, serverName } from "./address.js";
import { realClock, Timer } from "./clock.js";
import type { Settings } from "./config.js";
import {
  FLOOD_BYTES,
  FLOOD_TAIL_MS,
  HANDSHAKE_TIMEOUT_MS,
  PING_INTERVAL_MS,
  SLOTS_MAX,
  TLS_PROBE_AFTER_MS,
} from "./limits.js";
import {
  decodeFrames,
  encodeHello,
  type Frame,
  PING,
  ProtocolError,
  SLOT_UNKNOWN,
} from "./wire.js";

const HELLO_BYTES = 28;
const HELLO_PREFIX = "TCKCLI3\0\0\x03";
const EMPTY_CLIENT_HELLO = Buffer.from("160301000401000000", "hex");
const TLS_ALERT = "1503";
const HEARTBEAT_RESOLUTION_MS = 100;
const KEEPALIVE_IDLE_MS = 10_000;

/** A handshake failure that suggests a misconfigured client. */
export class RefusedError extends Error {}

export interface ConnectionOwner {
  readonly address: string;
  readonly awaitsReply: boolean;
  /** An exception closes the connection. */
  onFrame(frame: Frame): void;
  onAuthenticated(slot: number): void;
  /** A Ping is overdue, and nothing has arrived since `since`. */
  onSilent(since: number): void;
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
  /** When the oldest unanswered Ping was sent. */
  #pongOwedSince: number | undefined;
  /** When the last read of at least `FLOOD_BYTES` was handled. */
  #floodedAt = -Infinity;
  #isProbed = false;
  #slot = SLOT_UNKNOWN;
  #stopTlsProbe: (() => void) | undefined;

  constructor(
    private readonly settings: Settings,
    private readonly owner: ConnectionOwner,
  ) {
    this.#socket = dial(settings.endpoint(owner.address), settings.tls?.()).setNoDelay().unref();
    this.#socket
      .on("connect", () => {
        this.#stage = settings.tls ? "tls" : "hello";
        if (!settings.tls) this.#scheduleTlsProbe();
      })
      .on("secureConnect", () => {
        this.#stage = "hello";
      })
      .on("data", (bytes) => this.#onData(bytes))
      .on("drain", () => owner.onDrain())
      .on("error", (error) => this.#fail(error))
      .on("end", () => this.#fail(new Error("closed by the server")));
    const timeOut = () => this.#fail(new Error(`no handshake within ${HANDSHAKE_TIMEOUT_MS} ms`));
    this.#timer = new Timer(HANDSHAKE_TIMEOUT_MS, timeOut);
  }

  get isAuthenticated(): boolean {
    return this.#stage === "frames";
  }

  get isCongested(): boolean {
    return this.#socket.writableNeedDrain;
  }

  /** Whether more replies may be on their way from the server's buffers, after a large read. */
  isBehind(now: number): boolean {
    return now - this.#floodedAt < FLOOD_TAIL_MS;
  }

  /** If the connection was idle, the server's silence until now does not count. */
  write(bytes: Buffer, wasIdle = false): void {
    this.#socket.write(bytes);
    this.#sentAt = realClock.now();
    if (wasIdle && !this.#isProbed) this.#silentSince = this.#sentAt;
    if (!this.#timer) this.#scheduleHeartbeat();
  }

  /**
   * Pings an idle connection, because another has been silent since `since`. The cause, such as a
   * NAT that forgot it, may affect both. They share a deadline, but this one gets half the timeout.
   */
  probe(since: number): void {
    if (this.#isProbed || this.owner.awaitsReply) return;
    this.#isProbed = true;
    this.#silentSince = Math.max(
      this.#silentSince,
      since,
      realClock.now() - this.settings.silenceTimeoutMs / 2,
    );
    this.#ping();
  }

  /** Closes the socket without notifying the owner. */
  close(): void {
    this.#stage = "closed";
    this.#timer?.cancel();
    this.#stopTlsProbe?.();
    this.#socket.destroy();
  }

  #fail(error: Error): void {
    if (this.#stage === "closed") return;
    // A host name with several addresses fails with an AggregateError that has no message.
    if ("errors" in error) error.message = (error as AggregateError).errors.join("; ");
    const cause = this.#stage === "tls" ? classifyTls(error, this.#socket as tls.TLSSocket) : error;
    this.close();
    this.owner.onClose(cause);
  }

  /** A TLS server never speaks first, so a second connection tests for TLS. */
  #scheduleTlsProbe(): void {
    const { host, port } = this.settings.endpoint(this.owner.address);
    const timer = new Timer(TLS_PROBE_AFTER_MS, () => {
      const probe = net.connect(port, this.#socket.remoteAddress ?? host).unref();
      this.#stopTlsProbe = () => probe.destroy();
      // A failed probe proves nothing.
      probe.on("error", () => {}).write(EMPTY_CLIENT_HELLO);
      probe.on("readable", () => {
        const reply = probe.read(2)?.toString("hex");
        if (reply === TLS_ALERT)
          this.#fail(
            new RefusedError(
              "this is an admin port, or a client port with TLS; check connect, or set tls_ca",
            ),
          );
        else if (reply) probe.destroy();
      });
    });
    this.#stopTlsProbe = () => timer.cancel();
  }

  #onData(bytes: Buffer): void {
    this.#silentSince = realClock.now();
    this.#pongOwedSince = undefined;
    this.#isProbed = false;
    let input = this.#unread.length > 0 ? Buffer.concat([this.#unread, bytes]) : bytes;
    try {
      if (this.#stage === "hello") this.#onHelloStart(input);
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
      if (bytes.length >= FLOOD_BYTES) this.#onFlood();
    } catch (error) {
      this.#fail(error as Error);
    }
  }

  /** Node reads a backlog without running timers, so the heartbeat may be late. */
  #onFlood(): void {
    this.#floodedAt = realClock.now();
    const quietMs = this.#floodedAt - Math.max(this.#sentAt, this.#pingedAt);
    if (quietMs >= PING_INTERVAL_MS && this.owner.awaitsReply) this.#ping();
  }

  /** Another service's banner may be shorter than a hello. */
  #onHelloStart(input: Buffer): void {
    this.#stopTlsProbe?.();
    if (!HELLO_PREFIX.startsWith(input.toString("latin1", 0, HELLO_PREFIX.length))) {
      throw new RefusedError("not a Ticketing client port with wire version 3; check connect");
    }
  }

  #onHello(hello: Buffer): void {
    const { token = "", fingerprint } = this.settings;
    this.#slot = hello.readUInt8(11);
    const isCluster = hello[10] === 1 && this.#slot < SLOTS_MAX;
    if (!isCluster && (hello[10] !== 0 || this.#slot !== SLOT_UNKNOWN)) {
      throw new RefusedError("an invalid mode or slot in the server's hello; check connect");
    }
    if (isCluster !== this.settings.isCluster) {
      throw new RefusedError(
        isCluster
          ? "found a node of a cluster; set identity"
          : "found a single server; remove identity",
      );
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
    this.owner.onAuthenticated(this.#slot);
    this.#timer?.cancel();
    this.#timer = undefined;
    this.write(encodeHello(this.settings.clientId, this.settings.name));
  }

  #scheduleHeartbeat(): void {
    this.#timer = new Timer(HEARTBEAT_RESOLUTION_MS, (firedAt) => this.#heartbeat(firedAt));
  }

  #heartbeat(now: number): void {
    const { silenceTimeoutMs } = this.settings;
    const quietSince = Math.max(Math.min(this.#sentAt, this.#silentSince), this.#pingedAt);
    // A paused process sends no Ping, so the server had no reason to speak.
    const isOverdue = now - (this.#pongOwedSince ?? now) >= PING_INTERVAL_MS;
    if (isOverdue && this.owner.awaitsReply) this.owner.onSilent(this.#silentSince);
    if (!this.owner.awaitsReply && !this.#isProbed) {
      this.#timer = undefined;
    } else if (isOverdue && now - this.#silentSince >= silenceTimeoutMs) {
      this.#fail(new Error(`the server was silent for ${silenceTimeoutMs} ms`));
    } else {
      if (now - quietSince >= PING_INTERVAL_MS) this.#ping();
      this.#scheduleHeartbeat();
    }
  }

  #ping(): void {
    if (!this.isCongested) this.write(PING);
    this.#pingedAt = realClock.now();
    this.#pongOwedSince ??= this.#pingedAt;
  }
}

function dial(server: Endpoint, options: tls.ConnectionOptions | undefined): net.Socket {
  const { host, port } = server;
  const socket = options
    ? tls.connect({ servername: serverName(server), ...options, host, port })
    : net.connect({ host, port });
  return socket.setKeepAlive(true, KEEPALIVE_IDLE_MS);
}

/** A server that merely closes the connection may be restarting, so that is no refusal. */
function classifyTls(error: Error, socket: tls.TLSSocket): Error {
  const message = `TLS: ${error.message.trim()}`;
  if (socket.authorizationError)
    return new RefusedError(`${message}; check tls_ca and the host name in connect`);
  return /wrong version number|packet length too long/i.test(message)
    ? new RefusedError("the server does not use TLS; remove tls_ca, or enable TLS there")
    : new Error(message);
}
