<?php

declare(strict_types=1);

namespace Ticketing;

/** A wait that goes on in the gateway. Durations are seconds. */
final readonly class Place
{
    /**
     * @param string $value Keep it in the buyer's session, and pass it to the next Client::poll().
     * @param float $retryAfter When to poll again.
     * @param ?int $ahead The number of waiters ahead, if known.
     * @param ?float $estimatedWait From the key's recent grant rate, if known.
     */
    public function __construct(
        public string $value,
        public float $retryAfter,
        public ?int $ahead = null,
        public ?float $estimatedWait = null,
    ) {
    }
}
