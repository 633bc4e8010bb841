// Behavior that is specific to Node. The rest is tested in clients/conformance. The test runner
// fails on any unhandled rejection.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { getEventListeners, once } from "node:events";
import net from "node:net";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { createSecureContext } from "node:tls";
import { promisify } from "node:util";
import { Client, FakeServer, LockLostError, UnconfirmedError } from "../src/index.js";
import { RESULT_SLICE_MS } from "../src/limits.js";
import { Results } from "../src/results.js";

const CONFIG = process.env.TEST_CLIENT_CONFIG ?? assert.fail("run `make test-clients`");
/** The lease exceeds the wait, so a leaked grant fails the test. */
const LONG = { leaseMs: 200_000, waitMs: 30_000 };

async function connect(): Promise<Client> {
  const client = Client.fromFile(CONFIG);
  await client.ready();
  return client;
}

function blockEventLoop(ms: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

test("only pending calls keep the process alive", async () => {
  const script = `
    import { Client } from "${new URL("../src/index.js", import.meta.url)}";
    new Client({ connect: ["127.0.0.1:1"] });
    const client = Client.fromFile(process.env.TEST_CLIENT_CONFIG);
    const options = ${JSON.stringify(LONG)};
    (await client.acquire("exit/held", options)).ending();
    client.acquire("exit", options).then((ticket) => ticket.release()).then(console.log);`;
  const args = ["--input-type=module", "--eval", script];
  const { stdout } = await promisify(execFile)(process.execPath, args, { timeout: 120_000 });
  assert.equal(stdout, "released\n");
});

test("withLock and await using release on return and on throw", async () => {
  await using client = await connect();
  const failure = new Error("the work failed");
  assert.equal(await client.withLock("scope", LONG, () => 7), 7);
  await assert.rejects(
    client.withLock("scope", LONG, () => Promise.reject(failure)),
    failure,
  );
  let signal: AbortSignal | undefined;
  await assert.rejects(async () => {
    await using ticket = await client.acquire("scope", LONG);
    signal = ticket.ending();
    throw failure;
  }, failure);
  assert.ok(signal?.aborted);
  await client.acquire("scope", { leaseMs: 30_000 });
});

test("close settles every promise before it resolves", async () => {
  const [client, offline] = [await connect(), new Client({ connect: ["127.0.0.1:1"] })];
  const results: Record<string, unknown> = {};
  const track = async (name: string, promise: Promise<unknown>) => {
    results[name] = await promise.catch((error) => error.outcome);
  };
  const held = await client.acquire("close", LONG);
  const other = await client.acquire("close/other", LONG);
  await new Promise((onQueued) => track("sent", client.acquire("close", { ...LONG, onQueued })));
  track("release", other.release());
  track("unsent", offline.acquire("close", LONG));
  track("ready", offline.ready());
  await Promise.all([client.close(), offline.close()]);
  assert.deepEqual(results, {
    sent: "indeterminate",
    release: "released",
    unsent: "closed",
    ready: "closed",
  });
  // This rejection stays unobserved for a turn of the event loop.
  held.release();
  await setImmediate();
  await assert.rejects(held.release(), UnconfirmedError);
});

test("close releases a grant that has arrived but was not delivered", async () => {
  await using other = await connect();
  const client = await connect();
  const first = client.acquire("untaken/1", LONG).then(() => client.close());
  const second = assert.rejects(client.acquire("untaken/2", LONG));
  // Send both requests, then read both grants at once.
  await setImmediate();
  blockEventLoop(200);
  await Promise.all([first, second]);
  await other.acquire("untaken/2", LONG);
});

test("a lost lock rejects withLock, unless the work has its own error", async () => {
  await using client = await connect();
  const outliveLease = (key: string, failure?: Error) =>
    client.withLock(key, { leaseMs: 2_000 }, async (ticket) => {
      const signal = ticket.ending(100);
      await client.acquire(key, LONG);
      assert.ok(signal.reason instanceof LockLostError);
      if (failure) throw failure;
    });
  await Promise.all([
    assert.rejects(outliveLease("lost/1"), LockLostError),
    assert.rejects(outliveLease("lost/2", new RangeError()), RangeError),
  ]);
});

test("await using reports a loss after a release that was not awaited", async () => {
  const fake = new FakeServer();
  await assert.rejects(async () => {
    await using ticket = await fake.client().acquire("k", LONG);
    fake.lose("k");
    ticket.releaseAndDismiss("sold out");
  }, LockLostError);
});

test("tokens rise across fakes, and ignore fake timers", async (context) => {
  const token = async () => (await new FakeServer().client().acquire("k", LONG)).token;
  const first = await token();
  context.mock.method(Date, "now", () => 4e12);
  context.mock.method(performance, "now", () => 4e12);
  const second = await token();
  assert.ok(first < second && second < 4e15);
});

test("a lease in seconds is rejected with the unit", async () => {
  await assert.rejects(new FakeServer().client().acquire("k", { leaseMs: 30 }), /milliseconds/);
});

test("an unconfirmed release is a warning, and keeps the work's result", async () => {
  const client = await connect();
  const warned = once(process, "warning");
  assert.equal(await client.withLock("warning", LONG, () => client.close().then(() => 7)), 7);
  assert.ok((await warned)[0] instanceof UnconfirmedError);
});

test("a blocked event loop neither overstates the lease nor loses a reply", async () => {
  await using client = await connect();
  const pending = client.acquire("blocked", { ...LONG, waitMs: 1_000 });
  // Send the request, then block past its deadline.
  await setImmediate();
  blockEventLoop(2_000);
  const ticket = await pending;
  const leftMs = ticket.timeLeftMs;
  assert.ok(leftMs <= LONG.leaseMs - 1_000, `${leftMs}`);
  blockEventLoop(100);
  assert.ok(ticket.timeLeftMs <= leftMs - 99);
  assert.ok(ticket.ending(leftMs - 50).aborted);
});

test("many acquires share one abort listener, and remove it", async () => {
  await using client = await connect();
  const controller = new AbortController();
  const options = { ...LONG, signal: controller.signal };
  const listeners = () => getEventListeners(controller.signal, "abort").length;
  const held = await client.acquire("abort", options);
  assert.equal(listeners(), 0);
  const waiters = Array.from({ length: 50 }, () => client.acquire("abort", options));
  await setImmediate();
  assert.equal(listeners(), 1);
  controller.abort(new RangeError());
  waiters.push(client.acquire("abort", options));
  await Promise.all(waiters.map((waiter) => assert.rejects(waiter, RangeError)));
  assert.equal(listeners(), 0);
  assert.equal(await held.release(), "released");
  await client.acquire("abort", LONG);
});

test("an exception in onQueued cancels the acquire", async () => {
  await using client = await connect();
  const held = await client.acquire("callback", LONG);
  const onQueued = () => {
    throw new RangeError();
  };
  await assert.rejects(client.acquire("callback", { ...LONG, onQueued }), RangeError);
  const rejecting = { ...LONG, onQueued: async () => onQueued() };
  await assert.rejects(client.acquire("callback", rejecting), RangeError);
  await held.release();
  await client.acquire("callback", LONG);
});

test("a release is sent even if the event loop blocks past its deadline", async (context) => {
  await using client = await connect();
  const released = (await client.acquire("late", LONG)).release();
  const { uptime } = process;
  context.mock.method(process, "uptime", () => uptime() + 6);
  await Promise.allSettled([released]);
  await client.acquire("late", LONG);
});

test("a released ticket has no time left", async () => {
  await using client = await connect();
  const ticket = await client.withLock("released", LONG, (ticket) => ticket);
  assert.equal(ticket.timeLeftMs, 0);
  assert.ok(ticket.ending().aborted);
});

test("a token survives JSON, and another client releases it", async () => {
  await using client = await connect();
  await using other = await connect();
  await using ticket = await client.acquire(["json/2", "json/1"], LONG);
  const { keys, token, domain } = JSON.parse(JSON.stringify(ticket));
  assert.deepEqual(
    [BigInt(token), token, domain],
    [ticket.tokenBigInt, ticket.detach(), other.domain],
  );
  await assert.rejects(ticket.release(), /detached/);
  assert.equal(await other.release(keys, token), "released");
});

test("the caller's timeout names the connection error, and its own reason is kept", async () => {
  const warned = once(process, "warning");
  await using client = new Client({ connect: ["127.0.0.1:1"] });
  const controller = new AbortController();
  const pending = client.acquire("k", { ...LONG, signal: controller.signal });
  assert.match((await warned)[0].message, /ECONNREFUSED/);
  await assert.rejects(client.acquire("k", { ...LONG, signal: AbortSignal.timeout(1) }), {
    name: "TimeoutError",
    message: /ECONNREFUSED/,
  });
  controller.abort(new RangeError());
  await assert.rejects(pending, (error) => error === controller.signal.reason);
});

test("a dial that throws is retried", async (context) => {
  const dial = context.mock.method(net, "connect", () => assert.fail("no sockets"), { times: 4 });
  await using client = await connect();
  await client.acquire("dial", LONG);
  assert.equal(dial.mock.callCount(), 4);
});

test("a blocked event loop is not the server's silence", async () => {
  await using client = Client.fromFile(CONFIG, { silenceTimeoutMs: 1_000, resume: false });
  const held = await client.acquire("silence", LONG);
  const onQueued = () => {
    blockEventLoop(1_100);
    setTimeout(() => held.release(), 50);
  };
  await client.acquire("silence", { ...LONG, onQueued });
});

test("an acquire that a blocked event loop made late is still sent", async () => {
  await using client = await connect();
  const pending = client.acquire("late", { leaseMs: 30_000, waitMs: 1 }).then(
    (ticket) => ticket.release(),
    (error) => error.outcome,
  );
  blockEventLoop(600);
  assert.notEqual(await pending, "unavailable");
});

test("busy callers of a crowd let the event loop turn between their results", async () => {
  const results = new Results();
  const order: string[] = [];
  for (const caller of ["first", "second"]) {
    results.add(() => {
      order.push(caller);
      setTimeout(() => order.push("timer"));
      blockEventLoop(RESULT_SLICE_MS + 5);
    });
  }
  await results.flush();
  assert.deepEqual(order, ["first", "timer", "second", "timer"]);
});

test("retrying a call that fails at once does not starve the event loop", async () => {
  const [busy, closed] = [new FakeServer().client(), await connect()];
  await Promise.all([busy.acquire("k", LONG), closed.close()]);
  for (const client of [busy, closed]) {
    const turn = setImmediate("turn");
    assert.equal(
      await Promise.race([turn, client.acquire("k", { leaseMs: 1_000 }).catch(() => {})]),
      "turn",
    );
  }
});

test("instanceof tells the error classes and their subclasses apart", () => {
  class Own extends LockLostError {}
  assert.ok(new Own() instanceof LockLostError && new Own() instanceof Own);
  for (const type of [Own, UnconfirmedError]) assert.ok(!(new LockLostError() instanceof type));
});

test("a mistaken option of a dismissal is rejected", async () => {
  await using client = new FakeServer().client();
  for (const options of [
    "k",
    { duration: 30 },
    { durationMs: -1 },
    { durationMs: NaN },
    { keys: [] },
  ]) {
    const ticket = await client.acquire("k", LONG);
    await assert.rejects(ticket.releaseAndDismiss("sold out", options as never), {
      outcome: "invalid_argument",
    });
  }
});

test("an error does not quote the password of a URL", () => {
  assert.throws(
    () => new Client({ connect: ["tcp://shop:secret@localhost:1"] }),
    (error: Error) => !error.message.includes("secret"),
  );
});

test("a TLS alert may also mean the admin port", async (t) => {
  const server = net.createServer((socket) => {
    socket.on("error", () => {}).once("data", () => socket.end("\x15\x03"));
  });
  t.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as net.AddressInfo;
  await using client = new Client({ connect: [`127.0.0.1:${port}`] });
  await assert.rejects(client.ready(), /client port/);
});

test("tlsCa conflicts with other trusted certificates", () => {
  for (const tls of [{ ca: "pem" }, { secureContext: createSecureContext() }]) {
    assert.throws(() => Client.fromFile(CONFIG, { tls, tlsCa: "ca.pem" }), /conflicts/);
  }
});

test("a scope fails if its work never settles", { timeout: 60_000 }, async (t) => {
  await using client = await connect();
  const keepAlive = setInterval(() => {}, 1_000);
  t.after(() => clearInterval(keepAlive));
  const scope = client.withLock(
    "dropped",
    { ...LONG, leaseMs: 2_000 },
    () => new Promise(() => {}),
  );
  await assert.rejects(scope, LockLostError);
});
