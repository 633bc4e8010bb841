// Measures the TypeScript client and redlock for ../run.py.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import Redis from "ioredis";
import Redlock from "redlock";
import { Client } from "../../../clients/typescript/build/src/index.js";

const KEY = "bench";
const OPTIONS = { leaseMs: 30_000, waitMs: 60_000 };

const [mode, address, ...rest] = process.argv.slice(2);
const connect = () => new Client({ addresses: [address], resume: true });

function ticketing() {
  const client = connect();
  return {
    acquire: () => client.acquire(KEY, OPTIONS),
    release: async (ticket) => assert.equal(await ticket.release(), "released"),
    close: () => client.close(),
  };
}

function redis() {
  const { RETRY_MS } = process.env;
  const retry = RETRY_MS ? { retryDelay: Number(RETRY_MS), retryJitter: 0 } : {};
  const redlock = new Redlock([new Redis(`redis://${address}`)], { retryCount: -1, ...retry });
  return {
    acquire: () => redlock.lock(KEY, OPTIONS.leaseMs),
    release: (lock) => lock.unlock(),
    close: () => redlock.quit(),
  };
}

async function contend(locks, workers, warmupSeconds, seconds) {
  const start = performance.now() + warmupSeconds * 1000;
  const end = start + seconds * 1000;
  const result = { pairs: 0, max_wait_ms: 0 };
  const work = async () => {
    for (let called = performance.now(); called < end; called = performance.now()) {
      const held = await locks.acquire();
      const acquired = performance.now();
      if (acquired > start) result.max_wait_ms = Math.max(result.max_wait_ms, acquired - called);
      await locks.release(held);
      const released = performance.now();
      if (released > start && released < end) result.pairs++;
    }
  };
  await Promise.all(Array.from({ length: workers }, work));
  await locks.close();
  return result;
}

function status(field) {
  return Number.parseInt(readFileSync("/proc/self/status", "utf8").split(`${field}:`)[1], 10);
}

async function pending(count) {
  const client = connect();
  await client.acquire(KEY, OPTIONS);
  globalThis.gc();
  const [kib, threads] = [status("VmRSS"), status("Threads")];
  const enqueue = (onQueued, reject) => client.acquire(KEY, { ...OPTIONS, onQueued }).catch(reject);
  await Promise.all(Array.from({ length: count }, () => new Promise(enqueue)));
  const result = {
    extra_bytes: (status("VmRSS") - kib) * 1024,
    extra_threads: status("Threads") - threads,
  };
  await client.close();
  return result;
}

const numbers = rest.map(Number);
const locks = { ticketing, redis }[mode]?.();
console.log(JSON.stringify(await (locks ? contend(locks, ...numbers) : pending(...numbers))));
