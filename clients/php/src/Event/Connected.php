<?php

declare(strict_types=1);

namespace Ticketing\Event;

/** A gateway has replied for the first time, or for the first time since a failure. */
final readonly class Connected
{
    public function __construct(public string $address)
    {
    }
}
