// Connects the TypeScript client to the suite in clients/conformance.

import { once } from "node:events";
import { createInterface } from "node:readline";
import * as ticketing from "../src/index.js";

type Key = { key: string; mode: ticketing.Mode };

const tickets = new Map<unknown, ticketing.Ticket>();
const controllers = new Map<unknown, AbortController>();
const finishers = new Map<unknown, (result: unknown) => void>();
const fake = new ticketing.FakeServer();
const WORK_FAILED = new Error("the work failed");
const emit = (...fields: unknown[]) => console.log(fields.join("\t"));

function describe(error: unknown): unknown[] {
  if (error instanceof ticketing.DismissedError) return [error.outcome, error.key, error.reason];
  if (error instanceof ticketing.TicketingError) return [error.outcome, error];
  if (error instanceof Error && error.name === "AbortError") return ["canceled", error];
  if (error === WORK_FAILED) return ["work_failed", error];
  throw error;
}

function onEvent(event: ticketing.ClientEvent): unknown {
  if ("keys" in event) {
    const ms = Math.floor("waitMs" in event ? event.waitMs : event.holdMs);
    emit("hook", event.type, event.outcome, ms, ...event.keys);
  } else {
    emit("hook", ...Object.values(event));
  }
  if (process.env.DRIVER_HOOK === "throw") throw new Error("the hook failed");
  return process.env.DRIVER_HOOK === "block" && new Promise(() => {});
}

function parseAcquire(id: unknown, args: string[]): [Key[], ticketing.AcquireOptions] {
  const controller = new AbortController();
  controllers.set(id, controller);
  const keys: Key[] = [];
  for (let index = 4; index < args.length; index += 2) {
    const [mode, key = ""] = args.slice(index);
    keys.push({
      key,
      mode: mode === "exclusive" || mode === "shared" ? mode : { permits: Number(mode) },
    });
  }
  return [
    keys,
    {
      waitMs: Number(args[0]),
      leaseMs: Number(args[1]),
      minWorkMs: Number(args[2]),
      dismissible: args[3]?.includes("dismissible"),
      signal: controller.signal,
      onQueued: args[3]?.includes("on_queued")
        ? ({ ahead, estimatedWaitMs }) => emit(id, "queued", ahead, estimatedWaitMs)
        : undefined,
    },
  ];
}

function keep(id: unknown, ticket: ticketing.Ticket): void {
  tickets.set(id, ticket);
  emit(id, "acquired", ticket.tokenBigInt, ticket.timeLeftMs, ticket.domain);
}

/** Starts many calls at once, and counts how they end. */
async function crowd(client: ticketing.Client, id: unknown, args: string[]): Promise<void> {
  const [calls, callbackMs] = [Number(args[0]), Number(args[1])];
  const [patterns, parsed] = parseAcquire(id, args.slice(2));
  const neverNotified = new Int32Array(new SharedArrayBuffer(4));
  let positions = 0;
  const onQueued = () => {
    positions++;
    if (callbackMs > 0) Atomics.wait(neverNotified, 0, 0, callbackMs);
  };
  const options = { ...parsed, onQueued: parsed.onQueued && onQueued };
  const lockAndRelease = async (number: string) => {
    const keys = patterns.map(({ key, mode }) => ({ key: key.replaceAll("#", number), mode }));
    if (args[5]?.includes("scope")) return client.withLock(keys, options, () => "released");
    const ticket = await client.acquire(keys, options);
    return (await ticket.release()) === "released" ? "released" : "not_current";
  };
  const counts = new Map<unknown, number>();
  const call = async (_: unknown, number: number) => {
    const kind = await lockAndRelease(String(number)).catch((error) => describe(error)[0]);
    counts.set(kind, (counts.get(kind) ?? 0) + 1);
  };
  await Promise.all(Array.from({ length: calls }, call));
  emit(id, "crowd", positions, ...[...counts].flat());
}

async function run(client: ticketing.Client, [id, command, ...args]: string[]): Promise<void> {
  const ticket = tickets.get(args[0]) as ticketing.Ticket;
  const released = (outcome: string) => emit(id, outcome === "released" ? outcome : "not_current");
  const keysFrom = (index: number) => (args.length > index ? args.slice(index) : undefined);
  switch (command) {
    case "acquire":
      return keep(id, await client.acquire(...parseAcquire(id, args)));
    case "scope":
      await client.withLock(...parseAcquire(id, args), async (ticket) => {
        keep(id, ticket);
        if ((await new Promise((finish) => finishers.set(id, finish))) !== "ok") throw WORK_FAILED;
      });
      return emit(id, "done");
    case "finish":
      return finishers.get(args[0])?.(args[1]);
    case "cancel":
      return controllers.get(args[0])?.abort();
    case "release":
      return released(await ticket.release());
    case "dismiss": {
      const options = { keys: keysFrom(3), durationMs: Number(args[1]) };
      return released(await ticket.releaseAndDismiss(args[2] ?? "", options));
    }
    case "reopen":
      return released(await ticket.releaseAndReopen({ keys: keysFrom(1) }));
    case "release_token":
      return released(await client.release(args.slice(1), args[0] ?? ""));
    case "detach":
      ticket.detach();
      return emit(id, "detached");
    case "forget":
      tickets.delete(args[0]);
      // This call's own reference must be gone first.
      return void setImmediate(() => {
        globalThis.gc?.();
        setImmediate(emit, id, "done");
      });
    case "fail_next":
      fake.failNext(
        args[0] === "held" || args[0] === "overloaded"
          ? new ticketing.NotAcquiredError(args[0])
          : new ticketing.IndeterminateError(),
      );
      return emit(id, "done");
    case "lose":
      fake.lose(args[0] ?? "");
      return emit(id, "done");
    case "ending": {
      const signal = ticket.ending(Number(args[1]));
      if (!signal.aborted) await once(signal, "abort");
      return emit(id, "ending", ticket.timeLeftMs);
    }
    case "try_config": {
      const other = ticketing.Client.fromFile(args[0] ?? "");
      const options = { leaseMs: 30_000, waitMs: 30_000 };
      await other.withLock("k", options, () => {}).finally(() => other.close());
      return emit(id, "done");
    }
    case "pairs": {
      const end = performance.now() + Number(args[1]);
      let pairs = 0;
      const repeat = async (_: unknown, task: number) => {
        for (; performance.now() < end; pairs++) {
          const held = await client.acquire(`pairs/${task}`, { leaseMs: 30_000, waitMs: 30_000 });
          await held.release();
        }
      };
      await Promise.all(Array.from({ length: Number(args[0]) }, repeat));
      return emit(id, "pairs", pairs);
    }
    case "crowd":
      return crowd(client, id, args);
    case "close":
      await client.close();
      return emit(id, "closed");
    default:
      throw new Error(`unknown command ${command}`);
  }
}

try {
  const [path, hook] = [process.argv[2] ?? "", process.env.DRIVER_HOOK ? { onEvent } : {}];
  const client = path === "--fake" ? fake.client(hook) : ticketing.Client.fromFile(path, hook);
  emit(0, "started");
  for await (const line of createInterface(process.stdin)) {
    const fields = line.split("\t");
    run(client, fields).catch((error) => emit(fields[0], "error", ...describe(error)));
  }
  process.exit();
} catch (error) {
  emit(0, "error", ...describe(error));
}
