<?php

declare(strict_types=1);

namespace Ticketing\Event;

/** A ticket's release has ended, or the ticket was detached. */
final readonly class LockEnded
{
    /**
     * @param list<string> $keys
     * @param string $outcome `released`, `lost`, `unconfirmed` or `detached`.
     * @param float $hold Seconds from the end of the acquire until the start of the release.
     */
    public function __construct(public array $keys, public string $outcome, public float $hold)
    {
    }
}
