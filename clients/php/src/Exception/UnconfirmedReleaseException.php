<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** A release may not have taken effect. The lease expires regardless. */
final class UnconfirmedReleaseException extends TicketingException
{
    public const OUTCOME = 'unconfirmed';
}
