<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal The definite results of a release. */
enum Released
{
    case Yes;
    case NotCurrent;
    /** An earlier attempt may have released the lock. */
    case NotCurrentAfterRetry;
}
