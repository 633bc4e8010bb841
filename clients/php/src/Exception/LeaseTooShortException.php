<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The grant had less than `minWork`, or nothing, left of its lease, and was released. */
final class LeaseTooShortException extends NotAcquiredException
{
    public const OUTCOME = 'lease_too_short';
}
