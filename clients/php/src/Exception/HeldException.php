<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** The wait was 0, and a key is held or has waiters. Wait, or choose another key. */
final class HeldException extends NotAcquiredException
{
    public const OUTCOME = 'held';
}
