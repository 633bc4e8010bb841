// Connects the TypeScript client to the suite in clients/conformance.

import { once } from "node:events";
import { createInterface } from "node:readline";
import * as ticketing from "../src/index.js";

const tickets = new Map<unknown, ticketing.Ticket>();
const controllers = new Map<unknown, AbortController>();
const emit = (...fields: unknown[]) => console.log(fields.join("\t"));

function kind(error: unknown): string {
  if (error instanceof ticketing.NotAcquiredError) return error.reason;
  if (error instanceof ticketing.IndeterminateError) return "indeterminate";
  if (error instanceof ticketing.InvalidArgumentError) return "invalid_argument";
  if (error instanceof ticketing.UnconfirmedError) return "unconfirmed";
  if (error instanceof Error && error.name === "AbortError") return "canceled";
  throw error;
}

async function acquire(client: ticketing.Client, id: unknown, args: string[]): Promise<void> {
  const controller = new AbortController();
  controllers.set(id, controller);
  const ticket = await client.acquire(args.slice(3), {
    waitMs: Number(args[0]),
    leaseMs: Number(args[1]),
    minWorkMs: Number(args[2]),
    signal: controller.signal,
    onQueued: (ahead) => emit(id, "queued", ahead),
  });
  tickets.set(id, ticket);
  emit(id, "acquired", ticket.token, ticket.timeLeftMs);
}

async function run(client: ticketing.Client, [id, command, ...args]: string[]): Promise<void> {
  const ticket = tickets.get(args[0]) as ticketing.Ticket;
  switch (command) {
    case "acquire":
      return acquire(client, id, args);
    case "cancel":
      return controllers.get(args[0])?.abort();
    case "release":
      return emit(id, (await ticket.release()) === "released" ? "released" : "not_current");
    case "ending": {
      const signal = ticket.ending(Number(args[1]));
      if (!signal.aborted) await once(signal, "abort");
      return emit(id, "ending", ticket.timeLeftMs);
    }
    case "close":
      await client.close();
      return emit(id, "closed");
    default:
      throw new Error(`unknown command ${command}`);
  }
}

try {
  const client = ticketing.Client.fromFile(process.argv[2] ?? "");
  emit(0, "started");
  for await (const line of createInterface(process.stdin)) {
    const fields = line.split("\t");
    run(client, fields).catch((error) => emit(fields[0], "error", kind(error), error));
  }
  process.exit();
} catch (error) {
  emit(0, "error", kind(error), error);
}
