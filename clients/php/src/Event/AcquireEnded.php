<?php

declare(strict_types=1);

namespace Ticketing\Event;

/** An acquire with valid arguments has returned or thrown. */
final readonly class AcquireEnded
{
    /**
     * @param list<string> $keys
     * @param string $outcome `acquired`, or the `OUTCOME` of the exception.
     * @param float $wait The duration of the call, in seconds.
     */
    public function __construct(public array $keys, public string $outcome, public float $wait)
    {
    }
}
