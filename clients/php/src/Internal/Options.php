<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use DateInterval;
use DateTimeImmutable;
use Ticketing\Exception\InvalidArgumentException;

/** @internal The validated options of an acquire, in seconds. */
final readonly class Options
{
    private const LEASE_MIN_S = 1;
    private const LEASE_MAX_S = 250;
    private const WAIT_MAX_S = 255;

    public int $lease;
    public float $wait;
    public float $minWork;

    public function __construct(
        float|DateInterval $lease,
        float|DateInterval $wait,
        float|DateInterval $minWork,
        public bool $dismissible,
    ) {
        $this->lease = (int) ceil(self::seconds('lease', $lease, self::LEASE_MIN_S, self::LEASE_MAX_S));
        $this->wait = self::seconds('wait', $wait, 0, self::WAIT_MAX_S);
        $this->minWork = self::seconds('minWork', $minWork, 0, $this->lease);
    }

    public static function seconds(string $name, float|DateInterval $value, float $least, float $most): float
    {
        if ($value instanceof DateInterval) {
            $value = (float) (new DateTimeImmutable('@0'))->add($value)->format('U.u');
        }
        if (!($value >= $least && $value <= $most)) {
            throw new InvalidArgumentException("$name of $value s: must be $least to $most s");
        }
        return $value;
    }
}
