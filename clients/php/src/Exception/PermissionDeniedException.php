<?php

declare(strict_types=1);

namespace Ticketing\Exception;

/** A key is outside the prefixes of the gateway's credential. */
final class PermissionDeniedException extends InvalidArgumentException
{
    public const OUTCOME = 'permission_denied';
}
