<?php

declare(strict_types=1);

namespace Ticketing\Event;

/** A request to a gateway got no reply. Repeated failures are reported once. */
final readonly class Disconnected
{
    public function __construct(public string $address, public string $cause)
    {
    }
}
