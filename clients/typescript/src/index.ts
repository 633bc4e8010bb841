/**
 * The client of Ticketing, a distributed lock server with FIFO queues, leases and fencing tokens.
 * Start with {@link Client}.
 *
 * @module
 */

export { Client } from "./client.js";
export type { Config } from "./config.js";
export * from "./errors.js";
export type { ClientEvent, Hook } from "./events.js";
export { FakeServer } from "./fake.js";
export type { AcquireOptions, DismissOptions, Key, Keys, Mode, QueuePosition } from "./options.js";
export { type ReleaseOutcome, Ticket } from "./ticket.js";
