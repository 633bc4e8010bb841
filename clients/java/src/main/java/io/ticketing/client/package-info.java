/**
 * The Java client of the Ticketing lock server. Start with {@link
 * io.ticketing.client.TicketingClient}.
 *
 * <pre>{@code
 * var options = AcquireOptions.ofLease(Duration.ofSeconds(5)).withWait(Duration.ofSeconds(60));
 * try (var ticket = client.acquire("seat/A-12", options)) {
 *   sell("A-12", ticket.token());
 * }
 * }</pre>
 *
 * <p>Connection problems go to the {@link java.lang.System.Logger} named after this package.
 */
package io.ticketing.client;
