<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** An argument or the configuration is invalid. Retrying will not help. */
class InvalidArgumentException extends TicketingException
{
    public const OUTCOME = 'invalid_argument';
}
