<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal `validUntil` is on the clock of Backend::now(). */
final readonly class Grant
{
    public function __construct(
        public Keys $keys,
        public string $token,
        public string $domain,
        public float $validUntil,
    ) {
    }
}
