package io.ticketing.client;

import java.time.Duration;
import java.util.Optional;

/**
 * A waiter's position in the queue of the key that it waits for now.
 *
 * @param ahead the number of waiters ahead
 * @param estimatedWait from the key's recent grant rate; empty until the leader has granted the key
 *     to a waiter
 */
public record QueuePosition(int ahead, Optional<Duration> estimatedWait) {}
