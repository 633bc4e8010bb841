<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The holder of `key` ended the wait. Any client can send a `reason`, so escape it before you show it. */
final class DismissedException extends NotAcquiredException
{
    public const OUTCOME = 'dismissed';

    public function __construct(public readonly string $key, public readonly string $reason)
    {
        parent::__construct("not acquired: dismissed by the holder of $key: $reason");
    }
}
