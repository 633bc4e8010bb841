// Uses the sockets, the timers, the clock and the error classes of one copy of the library. It
// requires nothing, so that it can be bundled as an ES module.

function assert(condition, detail) {
  if (!condition) throw new Error(`unexpected: ${detail}`);
}

module.exports = async ({ Client, FakeServer, NotAcquiredError }) => {
  const options = { leaseMs: 200_000, waitMs: 60_000 };
  const client = Client.fromFile("client.toml");
  await client.withLock("runtime", options, async (ticket) => {
    const leftMs = ticket.timeLeftMs;
    const ending = ticket.ending(leftMs - 10);
    const offline = new Client({ connect: ["127.0.0.1:1"], onEvent() {} });
    const error = await offline.acquire("runtime", { ...options, waitMs: 1 }).catch((it) => it);
    await offline.close();
    assert(error instanceof NotAcquiredError && error.name === "NotAcquiredError", error);
    assert(ending.aborted && ticket.timeLeftMs < leftMs, "the clock stands still");
  });
  await client.close();
  await new FakeServer().client().withLock("runtime", options, () => {});
};
