import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { inspect } from "node:util";
import { Acquire, type Call, Release } from "../src/call.js";
import { realClock } from "../src/clock.js";
import { Settings } from "../src/config.js";
import { Core } from "../src/core.js";
import { Reporter } from "../src/events.js";
import {
  type AcquireOptions,
  Client,
  type Config,
  FakeServer,
  InvalidArgumentError,
  type Keys,
} from "../src/index.js";
import {
  DISCOVERED_LINKS_MAX,
  EVENTS_MAX,
  IN_FLIGHT_FOR_RELEASES_MAX,
  IN_FLIGHT_MAX,
  PENDING_MAX,
  SEEDS_MAX,
} from "../src/limits.js";
import type { Link } from "../src/link.js";
import { checkAcquire } from "../src/options.js";
import { Router } from "../src/router.js";

const connect = ["127.0.0.1:1"];

test("arguments that the type system cannot rule out are rejected", async () => {
  await using client = new Client({ connect });
  for (const keys of [
    [],
    "a\n",
    "a\r",
    "\ud800",
    12,
    undefined,
    ["a", null],
    { a: "shared" },
    new Set(["a"]),
  ]) {
    await assert.rejects(client.acquire(keys as Keys, { leaseMs: 1_000 }), InvalidArgumentError);
  }
  for (const options of [
    undefined,
    { leaseMs: NaN },
    { leaseMs: "1" },
    { leaseMs: 1_000, waitMs: -1 },
    { leaseMs: 1_000, wait: 5 },
    { leaseMs: 1_000, mode: "read" },
    { leaseMs: 1_000, mode: { permits: 1.5 } },
    { leaseMs: 1_000, signal: new AbortController() },
  ]) {
    await assert.rejects(client.acquire("k", options as AcquireOptions), InvalidArgumentError);
  }
  for (const token of [0, -1, 1.5, 2 ** 53, 2n ** 64n, "0x1", ""]) {
    await assert.rejects(client.release("k", token), InvalidArgumentError);
  }
  assert.throws(() => new FakeServer().failNext("held" as never), InvalidArgumentError);
});

test("invalid settings are rejected", () => {
  const identity = "ab".repeat(32);
  for (const settings of [
    { connect: ["localhost:65536"] },
    { identity, connect: [] },
    { identity, connect: Array.from({ length: SEEDS_MAX + 1 }, (_, n) => `localhost:${n + 1}`) },
    { tls_ca: "ca.pem" },
    { tlsCa: "" },
    { resume: "false" },
    { identity, connect: ["[::1]:1", "[::1]:2", "[::1]:1"] },
    { token: "t".repeat(15) },
    { name: "n".repeat(65) },
    { name: "café" },
    { silenceTimeoutMs: 999 },
    { silenceTimeoutMs: 3_600_001 },
    { tls: { key: "not a key" } },
  ]) {
    assert.throws(() => new Client({ connect, ...settings } as Config), InvalidArgumentError);
  }
});

test("no client or error reveals a secret", async () => {
  const secret = 1234567890123456;
  const print = (value: unknown) =>
    inspect(value, { depth: null, showHidden: true, getters: true }) + JSON.stringify(value);
  const isClean = (value: unknown) => !/123456789|31 32 33|49,\s*50,\s*51/.test(print(value));
  const config = { connect, token: `${secret}` };
  await using client = new Client(config);
  assert.deepEqual([client, new Settings(config), config].map(isClean), [true, true, false]);
  for (const settings of [
    { token: secret },
    { [secret]: 1 },
    { tls: { key: "k", passphrase: secret } },
  ]) {
    assert.throws(() => new Client({ connect, ...settings } as Config), isClean);
  }
});

test("events for a slow hook are bounded, and the drops are counted", async (t) => {
  const warning = t.mock.method(process, "emitWarning", () => {});
  let count = 0;
  const reporter = new Reporter(() => count++, realClock);
  for (let n = 0; n < EVENTS_MAX + 3; n++) reporter.report({ type: "connected", address: "" });
  while (warning.mock.callCount() < 2) await setImmediate();
  assert.equal(count, EVENTS_MAX);
  assert.match(`${warning.mock.calls[1]?.arguments[0]}`, /dropped 3 /);
});

test("discovered links are bounded", () => {
  const router = new Router(new Settings({ connect, identity: "ab".repeat(32) }), {} as never);
  const seed = router.links[0] as Link;
  for (let port = 1; port <= 2 * DISCOVERED_LINKS_MAX; port++) {
    seed.topology = { ...seed.topology, addresses: [`localhost:${port}`] };
    router.discover();
  }
  for (const link of router.links) link.close("");
  assert.equal(router.links.length, 1 + DISCOVERED_LINKS_MAX);
});

test("pending calls and requests in flight are bounded", async (t) => {
  const address = process.env.TEST_SERVER_ADDRESS ?? "";
  const onUp = t.mock.method(Core.prototype, "onUp");
  const core = new Core(new Settings({ connect: [address] }));
  await core.ready(30_000);
  // Discard the requests, so that they stay unanswered.
  const link = onUp.mock.calls[0]?.arguments[0];
  assert.ok(link?.connection);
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
  const listener = { succeed() {}, queued: () => undefined, fail: t.mock.fn() };

  const terms = checkAcquire("k", { leaseMs: 1_000 });
  const acquire = () => core.acquire(endless(new Acquire(terms, listener)));
  await fill(acquire, IN_FLIGHT_MAX);
  assert.throws(acquire, { outcome: "unavailable" });
  const release = () => core.release(endless(new Release(["k"], 1n, listener)));
  await fill(release, IN_FLIGHT_FOR_RELEASES_MAX);
  release();
  assert.equal(listener.fail.mock.callCount(), 1);
});
