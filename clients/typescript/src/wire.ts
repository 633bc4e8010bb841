// Encodes and decodes the frames of docs/reference/client-protocol.md.

import { Acquire, type Call, Cancel, Release } from "./call.js";
import { WAIT_MAX_MS } from "./limits.js";

export const SLOT_UNKNOWN = 255;
export const PING = Buffer.from("p\0\0");

const HEADER_BYTES = 3;
const EXTENSION_VERSION = 1;
const NO_SEQUENCE = "00".repeat(16);
const ERROR_NOT_SERVING = 3;
const ERROR_NO_LEADER = 4;
const ERROR_TEXTS: Record<number, string> = {
  1: "invalid key",
  2: "invalid lease",
  5: "invalid key set",
  6: "the token was granted for different keys",
  7: "invalid token",
};

export class ProtocolError extends Error {
  constructor(detail: string) {
    super(`protocol violation by the server: ${detail}`);
  }
}

type BareReply =
  | "released"
  | "setReleased"
  | "canceled"
  | "notFound"
  | "timedOut"
  | "busy"
  | "stale"
  | "indeterminate";

export type Reply =
  | { type: BareReply; id: number }
  | { type: "queued"; id: number; sequence: string; ahead: number }
  | { type: "acquired"; id: number; token: bigint; queuedMs: number }
  | { type: "redirect"; id: number; slot?: number }
  | { type: "error"; id: number; text: string };

export type Frame =
  Reply | { type: "hello" | "leader"; term: bigint; slot: number } | { type: "ignored" };

type Layout = [bodyBytes: number, decode: (body: Buffer) => Frame];

const readId = (body: Buffer) => Number(body.readBigUInt64BE());
const bare = (type: BareReply): Layout => [8, (body) => ({ type, id: readId(body) })];

const LAYOUTS: Record<string, Layout> = {
  h: [10, decodeHello],
  l: [9, (body) => ({ type: "leader", term: body.readBigUInt64BE(), slot: body.readUInt8(8) })],
  L: [1, () => ({ type: "ignored" })],
  p: [0, () => ({ type: "ignored" })],
  q: [28, decodeQueued],
  a: [20, decodeAcquired],
  M: [9, (body) => ({ type: "redirect", id: readId(body), slot: body.readUInt8(8) })],
  E: [9, decodeError],
  R: bare("released"),
  G: bare("setReleased"),
  c: bare("canceled"),
  N: bare("notFound"),
  T: bare("timedOut"),
  B: bare("busy"),
  x: bare("stale"),
  I: bare("indeterminate"),
};

/** Passes each complete frame to `handle`, and returns the number of bytes consumed. */
export function decodeFrames(input: Buffer, handle: (frame: Frame) => void): number {
  let start = 0;
  while (start + HEADER_BYTES <= input.length) {
    const opcode = input.readUInt8(start);
    const length = input.readUInt16BE(start + 1);
    const [expected, decode] = LAYOUTS[String.fromCharCode(opcode)] ?? [];
    if (!decode || length !== expected) {
      throw new ProtocolError(`invalid frame with opcode ${opcode} and ${length} bytes`);
    }
    const end = start + HEADER_BYTES + length;
    if (end > input.length) break;
    handle(decode(input.subarray(start + HEADER_BYTES, end)));
    start = end;
  }
  return start;
}

function decodeHello(body: Buffer): Frame {
  if (body[0] !== EXTENSION_VERSION) throw new ProtocolError(`extension version ${body[0]}`);
  return { type: "hello", term: body.readBigUInt64BE(1), slot: body.readUInt8(9) };
}

function decodeQueued(body: Buffer): Reply {
  const sequence = body.toString("hex", 8, 24);
  if (sequence === NO_SEQUENCE) throw new ProtocolError("sequence number 0");
  return { type: "queued", id: readId(body), sequence, ahead: body.readUInt32BE(24) };
}

function decodeAcquired(body: Buffer): Reply {
  const token = body.readBigUInt64BE(8);
  if (token === 0n) throw new ProtocolError("fencing token 0");
  return { type: "acquired", id: readId(body), token, queuedMs: body.readUInt32BE(16) };
}

function decodeError(body: Buffer): Reply {
  const [id, code] = [readId(body), body.readUInt8(8)];
  if (code === ERROR_NOT_SERVING || code === ERROR_NO_LEADER) return { type: "redirect", id };
  if (!ERROR_TEXTS[code]) throw new ProtocolError(`unknown error code ${code}`);
  return { type: "error", id, text: `the server replied: ${ERROR_TEXTS[code]}` };
}

/** Whether the protocol allows this reply to this call. */
export function answers(reply: Reply, call: Call): boolean {
  switch (reply.type) {
    case "queued":
    case "acquired":
    case "stale":
    case "timedOut":
      return call instanceof Acquire;
    case "busy":
      return !(call instanceof Release);
    case "notFound":
      return call instanceof Release;
    case "released":
      return call instanceof Release && call.keys.length === 1;
    case "setReleased":
      return call instanceof Release && call.keys.length > 1;
    case "canceled":
      return call instanceof Cancel;
    default:
      return true;
  }
}

export function encodeHello(clientId: Buffer, name: string): Buffer {
  const body = Buffer.concat([Buffer.of(EXTENSION_VERSION), clientId, Buffer.from(name)]);
  return Buffer.concat([Buffer.from("h"), Buffer.of(0, body.length), body]);
}

/** Holds the largest request, an acquire of 16 keys of 128 bytes. */
const scratch = Buffer.alloc(4096);

export function encodeRequest(requestId: number, call: Call, now: number): Buffer {
  const isSet = call.keys.length > 1;
  let end = scratch.writeBigUInt64BE(BigInt(requestId), HEADER_BYTES);
  if (call instanceof Acquire) {
    scratch.write(isSet ? "s" : "a");
    end = scratch.writeBigUInt64BE(BigInt(call.id), end);
    end = scratch.writeUInt32BE(call.attempt, end);
    end += scratch.write(call.sequence ?? NO_SEQUENCE, end, "hex");
    end = scratch.writeUInt32BE(remainingWaitMs(call, now), end);
    end = scratch.writeUInt8(call.leaseMs / 1000, end);
  } else if (call instanceof Release) {
    scratch.write(isSet ? "G" : "R");
    end = scratch.writeBigUInt64BE(call.token, end);
  } else {
    scratch.write("c");
    end = scratch.writeBigUInt64BE(BigInt(call.acquireId), end);
  }
  if (isSet) end = scratch.writeUInt8(call.keys.length, end);
  for (const key of call.keys) {
    if (isSet) end = scratch.writeUInt8(Buffer.byteLength(key), end);
    end += scratch.write(key, end);
  }
  scratch.writeUInt16BE(end - HEADER_BYTES, 1);
  return Buffer.from(scratch.subarray(0, end));
}

/** An elapsed wait gives 1, because 0 would turn TimedOut into Busy. */
function remainingWaitMs({ waitUntil }: Acquire, now: number): number {
  if (waitUntil === undefined) return 0;
  return Math.min(Math.max(Math.ceil(waitUntil - now), 1), WAIT_MAX_MS);
}
