<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** No gateway, or no leader, was reachable within the wait. */
final class UnavailableException extends NotAcquiredException
{
    public const OUTCOME = 'unavailable';
}
