import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { inspect } from "node:util";
import { Acquire, type Call, Release } from "../src/call.js";
import { Settings } from "../src/config.js";
import { Core } from "../src/core.js";
import { type AcquireOptions, Client, InvalidArgumentError, type Keys } from "../src/index.js";
import { IN_FLIGHT_FOR_RELEASES_MAX, IN_FLIGHT_MAX, PENDING_MAX } from "../src/limits.js";
import { Link } from "../src/link.js";

const addresses = ["127.0.0.1:1"];

test("arguments that the type system cannot rule out are rejected", async () => {
  await using client = new Client({ addresses });
  for (const keys of [[], "a\n", "a\r", "\ud800", 12, undefined, ["a", null]]) {
    await assert.rejects(client.acquire(keys as Keys, { leaseMs: 1 }), InvalidArgumentError);
  }
  for (const options of [
    undefined,
    { leaseMs: NaN },
    { leaseMs: "1" },
    { leaseMs: 1, waitMs: -1 },
  ]) {
    await assert.rejects(client.acquire("k", options as AcquireOptions), InvalidArgumentError);
  }
});

test("invalid settings are rejected", () => {
  const identity = "ab".repeat(32);
  for (const settings of [
    { addresses: ["localhost:65536"] },
    { identity },
    { identity, addresses: ["[::1]:1", "[::1]:2", "[::1]:1"] },
    { token: "t".repeat(15) },
    { name: "n".repeat(65) },
    { name: "café" },
    { silenceTimeoutMs: 999 },
    { silenceTimeoutMs: 3_600_001 },
    { tls: { key: "not a key" } },
  ]) {
    assert.throws(() => new Client({ addresses, ...settings }), InvalidArgumentError);
  }
});

test("logging a client does not reveal its token", async () => {
  await using client = new Client({ addresses, token: "the-secret-client-token" });
  assert.equal(inspect(client), "Client {}");
});

test("pending calls and requests in flight are bounded", async (t) => {
  const address = process.env.TEST_SERVER_ADDRESS ?? "";
  const frames = t.mock.method(Link.prototype, "onFrame");
  const core = new Core(new Settings({ addresses: [address] }));
  await core.ready(30_000);
  // Discard the requests, so that they stay unanswered.
  const link = frames.mock.calls[0]?.this as Link;
  link.connection.close();
  t.mock.method(link.connection, "write", () => {});
  const fill = async (start: () => void, inFlight: number) => {
    for (let count = 0; count < PENDING_MAX; count++) start();
    for (let batch = 0; batch < 100; batch++) await setImmediate();
    assert.equal(link.requests.size, inFlight);
  };
  // Calls without deadlines have no timers, so the process can exit while they are pending.
  const endless = <T extends Call>(call: T) =>
    Object.assign(call, { sendBy: Infinity, replyBy: Infinity });
  const listener = { succeed() {}, queued() {}, fail: t.mock.fn() };

  const acquire = () => core.acquire(endless(new Acquire(["k"], 0, 1_000, listener)));
  await fill(acquire, IN_FLIGHT_MAX);
  assert.throws(acquire, { reason: "unavailable" });
  const release = () => core.release(endless(new Release(["k"], 1n, listener)));
  await fill(release, IN_FLIGHT_FOR_RELEASES_MAX);
  release();
  assert.equal(listener.fail.mock.callCount(), 1);
});
