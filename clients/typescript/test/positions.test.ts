import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate, setTimeout } from "node:timers/promises";
import { Bursts } from "../src/bursts.js";
import type { Acquire } from "../src/call.js";
import { BURST_SIZE_MIN } from "../src/limits.js";
import { Positions } from "../src/positions.js";

/** Runs full bursts, and checks that each is followed by a pause of its own length. */
function burstSizes(count: number, durationMs: (size: number) => number): number[] {
  const bursts = new Bursts();
  let now = 0;
  return Array.from({ length: count }, () => {
    const running: object[] = [];
    while (bursts.admits(now)) {
      const callback = {};
      running.push(callback);
      bursts.start(callback, now);
    }
    const tookMs = durationMs(running.length);
    for (const callback of running) bursts.end(callback, now + tookMs);
    now += 2 * tookMs;
    assert(!bursts.admits(now - 1));
    return running.length;
  });
}

test("bursts grow only while their callbacks overlap", () => {
  const overlapping = burstSizes(6, () => 200);
  assert.deepEqual(overlapping, [8, 16, 32, 64, 128, 128]);
  const oneByOne = burstSizes(4, (size) => 10 * size);
  assert.deepEqual(oneByOne, [8, 16, 8, 16]);
});

test("async callbacks wait for the pending ones, and all get their turns", async () => {
  const [positions, waiters] = [new Positions(), 100];
  let [started, pending, mostPending] = [0, 0, 0];
  let open = (): void => {};
  const gate = new Promise<void>((resolve) => {
    open = resolve;
  });
  const queued = async (): Promise<void> => {
    started++;
    mostPending = Math.max(mostPending, ++pending);
    await gate;
    pending--;
  };
  for (let ahead = 0; ahead < waiters; ahead++) {
    const call = { listener: { queued } } as unknown as Acquire;
    positions.offer(call, { ahead, estimatedWaitMs: undefined });
  }
  while (started < BURST_SIZE_MIN) await setImmediate();
  await setTimeout(20);
  assert.equal(mostPending, BURST_SIZE_MIN);
  open();
  while (started < waiters) await setTimeout(1);
});
