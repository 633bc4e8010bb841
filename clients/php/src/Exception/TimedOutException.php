<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The wait ended while the acquire was in the queue. */
final class TimedOutException extends NotAcquiredException
{
    public const OUTCOME = 'timed_out';
}
