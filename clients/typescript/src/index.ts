/**
 * The client of Ticketing, a distributed lock server with FIFO queues, leases and fencing tokens.
 * Start with {@link Client}.
 *
 * @module
 */

export { Client } from "./client.js";
export { type Config, loadConfig } from "./config.js";
export * from "./errors.js";
export type { AcquireOptions, Keys } from "./options.js";
export { type ReleaseOutcome, Ticket } from "./ticket.js";
