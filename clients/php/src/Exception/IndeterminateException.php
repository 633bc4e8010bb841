<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The lock may have been granted, and then stays held for one lease. Do not start the work. */
final class IndeterminateException extends TicketingException
{
    public const OUTCOME = 'indeterminate';
}
