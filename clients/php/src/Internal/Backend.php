<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal The gateways or the fake. Failures are a TicketingException. */
interface Backend
{
    /** Monotonic seconds. */
    public function now(): float;

    public function acquire(Keys $keys, Options $options): Grant;

    /** @param ?array{reason: string, keys: list<string>} $dismissal */
    public function release(Keys $keys, string $token, ?array $dismissal = null): Released;
}
