<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The base class of this library's exceptions. */
abstract class TicketingException extends \RuntimeException
{
    /** The error's name in events, such as `timed_out`. It is the same in every language. */
    public const OUTCOME = 'error';
}
