<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The service is overloaded or at a limit; the key may be free. Try again after a pause. */
final class OverloadedException extends NotAcquiredException
{
    public const OUTCOME = 'overloaded';
}
