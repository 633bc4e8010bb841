<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal The gateways or the fake. Failures are a TicketingException. */
interface Backend
{
    /** Monotonic seconds. */
    public function now(): float;

    /** Sets the action of `$cleanup` while an interruption could leave a key held. */
    public function acquire(Keys $keys, Options $options, Cleanup $cleanup): Grant;

    /** @param ?array $dismissal From Keys::dismissal(). */
    public function release(Keys $keys, string $token, ?array $dismissal = null): Released;
}
