// Encodes and decodes the frames of docs/reference/client-protocol.md.

import { isUtf8 } from "node:buffer";
import { Acquire, type Call, Cancel, Release } from "./call.js";
import { InvalidArgumentError, PermissionDeniedError } from "./errors.js";
import { ADDRESS_MAX_BYTES, REASON_MAX_BYTES, WAIT_MAX_MS } from "./limits.js";
import { isReason, type QueuePosition } from "./options.js";

export const SLOT_UNKNOWN = 255;
export const PING = Buffer.from("p\0\0");

const HEADER_BYTES = 3;
const EXTENSION_VERSION = 2;
const NO_SEQUENCE = "00".repeat(16);
const WAIT_UNKNOWN = 0xffff_ffff;
const ERROR_NOT_SERVING = 3;
const ERROR_NO_LEADER = 4;
export const ERROR_OTHER_KEYS = 6;
const ERROR_PERMISSION = 8;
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

/** A server's view of the advertised addresses, by slot. An unknown address is empty. */
export interface Topology {
  clusterId: string;
  configIndex: bigint;
  ownAddress: string;
  addresses: string[];
}

export const NO_TOPOLOGY: Topology = {
  clusterId: "00".repeat(16),
  configIndex: 0n,
  ownAddress: "",
  addresses: [],
};

type BareReply =
  | "released"
  | "setReleased"
  | "canceled"
  | "notFound"
  | "timedOut"
  | "held"
  | "overloaded"
  | "stale"
  | "indeterminate";

export type Reply =
  | { type: BareReply; id: number }
  | { type: "queued"; id: number; sequence: string; position: QueuePosition }
  | { type: "acquired"; id: number; token: bigint; queuedMs: number }
  | { type: "redirect"; id: number; slot?: number; isLeaderless?: boolean }
  | { type: "dismissed"; id: number; keyIndex: number; reason: string }
  | { type: "error"; id: number; code: number };

export type Frame =
  | Reply
  | { type: "hello" | "leader"; term: bigint; slot: number }
  | { type: "topology"; topology: Topology }
  | { type: "ignored" };

type Layout = [minBytes: number, decode: (body: Buffer) => Frame, maxBytes?: number];

const readId = (body: Buffer) => body.readUInt32BE() * 2 ** 32 + body.readUInt32BE(4);
const bare = (type: BareReply): Layout => [8, (body) => ({ type, id: readId(body) })];

const LAYOUTS: Record<string, Layout> = {
  h: [10, decodeHello],
  l: [9, (body) => ({ type: "leader", term: body.readBigUInt64BE(), slot: body.readUInt8(8) })],
  L: [1, () => ({ type: "ignored" })],
  p: [0, () => ({ type: "ignored" })],
  t: [26, decodeTopology, 1590],
  d: [10, decodeDismissed, 9 + REASON_MAX_BYTES],
  q: [32, decodeQueued],
  a: [20, decodeAcquired],
  M: [9, (body) => ({ type: "redirect", id: readId(body), slot: body.readUInt8(8) })],
  E: [9, decodeError],
  R: bare("released"),
  G: bare("setReleased"),
  c: bare("canceled"),
  N: bare("notFound"),
  T: bare("timedOut"),
  b: bare("held"),
  B: bare("overloaded"),
  x: bare("stale"),
  I: bare("indeterminate"),
};

/** Passes each complete frame to `handle`, and returns the number of bytes consumed. */
export function decodeFrames(input: Buffer, handle: (frame: Frame) => void): number {
  let start = 0;
  while (start + HEADER_BYTES <= input.length) {
    const opcode = input.readUInt8(start);
    const length = input.readUInt16BE(start + 1);
    const [min = 0, decode, max = min] = LAYOUTS[String.fromCharCode(opcode)] ?? [];
    if (!decode || length < min || length > max) {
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
  const [ahead, waitMs] = [body.readUInt32BE(24), body.readUInt32BE(28)];
  const position = { ahead, estimatedWaitMs: waitMs === WAIT_UNKNOWN ? undefined : waitMs };
  return { type: "queued", id: readId(body), sequence, position };
}

function decodeAcquired(body: Buffer): Reply {
  const token = body.readBigUInt64BE(8);
  if (token === 0n) throw new ProtocolError("fencing token 0");
  return { type: "acquired", id: readId(body), token, queuedMs: body.readUInt32BE(16) };
}

function decodeTopology(body: Buffer): Frame {
  const all: string[] = [];
  for (let rest = body.subarray(24); rest.length > 0; ) {
    const length = rest.length < 2 ? Infinity : rest.readUInt16BE();
    const address = rest.toString("latin1", 2, 2 + length);
    if (length > Math.min(address.length, ADDRESS_MAX_BYTES) || /[^!-~]/.test(address)) {
      throw new ProtocolError("invalid advertised address");
    }
    all.push(address);
    rest = rest.subarray(2 + length);
  }
  const [ownAddress = "", ...addresses] = all;
  const [clusterId, configIndex] = [body.toString("hex", 0, 16), body.readBigUInt64BE(16)];
  return { type: "topology", topology: { clusterId, configIndex, ownAddress, addresses } };
}

function decodeDismissed(body: Buffer): Reply {
  const reason = body.toString("utf8", 9);
  if (!isUtf8(body.subarray(9)) || !isReason(reason)) throw new ProtocolError("invalid reason");
  return { type: "dismissed", id: readId(body), keyIndex: body.readUInt8(8), reason };
}

function decodeError(body: Buffer): Reply {
  const [id, code] = [readId(body), body.readUInt8(8)];
  const isLeaderless = code === ERROR_NO_LEADER;
  if (code === ERROR_NOT_SERVING || isLeaderless) return { type: "redirect", id, isLeaderless };
  if (code === ERROR_PERMISSION || ERROR_TEXTS[code]) return { type: "error", id, code };
  throw new ProtocolError(`unknown error code ${code}`);
}

export function rejection(code: number): InvalidArgumentError {
  if (code === ERROR_PERMISSION) return new PermissionDeniedError();
  return new InvalidArgumentError(`the server replied: ${ERROR_TEXTS[code]}`);
}

/** Whether the protocol allows this reply to this call. */
export function answers(reply: Reply, call: Call): boolean {
  switch (reply.type) {
    case "queued":
    case "acquired":
    case "stale":
    case "timedOut":
    case "held":
      return call instanceof Acquire;
    case "dismissed":
      return call instanceof Acquire && reply.keyIndex < call.keys.length;
    case "overloaded":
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

/** Holds the largest request, with 16 keys of 128 bytes. */
const scratch = Buffer.alloc(4096);

function opcodeOf(call: Call): string {
  const isSet = call.keys.length > 1;
  if (call instanceof Cancel) return "c";
  if (call instanceof Release) {
    if (call.dismissal) return "d";
    return isSet ? "G" : "R";
  }
  if (flagsOf(call) || call.terms.maxHolders.some((max) => max !== 1)) return "m";
  return isSet ? "s" : "a";
}

function flagsOf({ terms }: Acquire): number {
  return (terms.dismissible ? 1 : 0) | (terms.watchesPosition ? 2 : 0);
}

function writeCounted(text: string, offset: number): number {
  const length = scratch.write(text, offset + 1);
  return scratch.writeUInt8(length, offset) + length;
}

export function encodeRequest(requestId: number, call: Call, now: number): Buffer {
  const opcode = opcodeOf(call);
  scratch.write(opcode);
  let end = scratch.writeBigUInt64BE(BigInt(requestId), HEADER_BYTES);
  if (call instanceof Acquire) {
    end = scratch.writeBigUInt64BE(BigInt(call.id), end);
    end = scratch.writeUInt32BE(call.attempt, end);
    end += scratch.write(call.sequence ?? NO_SEQUENCE, end, "hex");
    end = scratch.writeUInt32BE(remainingWaitMs(call, now), end);
    end = scratch.writeUInt8(call.terms.leaseMs / 1000, end);
    if (opcode === "m") end = scratch.writeUInt8(flagsOf(call), end);
  } else if (call instanceof Release) {
    end = scratch.writeBigUInt64BE(call.token, end);
    if (call.dismissal) {
      end = scratch.writeUInt16BE(call.dismissal.mask, end);
      end = scratch.writeUInt16BE(call.dismissal.durationMs, end);
      end = writeCounted(call.dismissal.reason, end);
    }
  } else {
    end = scratch.writeBigUInt64BE(BigInt(call.acquireId), end);
  }
  const isList = "sGmd".includes(opcode);
  if (isList) end = scratch.writeUInt8(call.keys.length, end);
  for (const key of call.keys)
    end = isList ? writeCounted(key, end) : end + scratch.write(key, end);
  if (call instanceof Acquire && opcode === "m") {
    for (const max of call.terms.maxHolders) end = scratch.writeUInt16BE(max, end);
  }
  scratch.writeUInt16BE(end - HEADER_BYTES, 1);
  return Buffer.from(scratch.subarray(0, end));
}

/** An elapsed wait gives 1, because 0 would turn TimedOut into Held. */
function remainingWaitMs({ waitUntil }: Acquire, now: number): number {
  if (waitUntil === undefined) return 0;
  return Math.min(Math.max(Math.ceil(waitUntil - now), 1), WAIT_MAX_MS);
}
