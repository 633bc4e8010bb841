<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The key is held and the wait was 0, or the server is at capacity. */
final class BusyException extends NotAcquiredException
{
    public const OUTCOME = 'busy';
}
