<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The work ended normally, but its lock was lost before that. Check which writes succeeded. */
final class LockLostException extends TicketingException
{
    public const OUTCOME = 'lock_lost';
}
