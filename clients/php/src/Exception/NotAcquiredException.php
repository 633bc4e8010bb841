<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The lock was definitely not acquired. Trying again is safe. A subclass gives the cause. */
class NotAcquiredException extends TicketingException
{
    public const OUTCOME = 'unavailable';
}
