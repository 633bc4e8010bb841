<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use DateInterval;
use DateTimeImmutable;
use Ticketing\Exception\InvalidArgumentException;

/** @internal The validated options of an acquire, in seconds. */
final readonly class Options
{
    private const LEASE_MAX_S = 250;
    private const WAIT_MAX_S = 255;
    private const PLACE_WAIT_MAX_S = 7200;
    private const BLOCK_MAX_S = 120;

    public int $lease;
    public float $wait;
    public float $minWork;
    public float $block;

    public function __construct(
        float|DateInterval $lease,
        float|DateInterval $wait,
        float|DateInterval $minWork,
        public bool $dismissible,
        public ?string $id = null,
        public ?string $place = null,
        float|DateInterval $block = 0,
    ) {
        $this->lease = (int) ceil(self::seconds('lease', $lease, 0.001, self::LEASE_MAX_S));
        $this->wait = self::seconds('wait', $wait, 0, $id === null ? self::WAIT_MAX_S : self::PLACE_WAIT_MAX_S);
        $this->block = self::seconds('block', $block, 0, self::BLOCK_MAX_S);
        $this->minWork = self::seconds('minWork', $minWork, 0, $this->lease);
        if ($id !== null) {
            self::checkId($id, $place ?? '');
        }
    }

    public static function checkId(string $id, string $place): void
    {
        if (!preg_match('/\A[!-~]{1,128}\z/', $id)) {
            throw new InvalidArgumentException('the id must be 1 to 128 characters of printable ASCII without spaces');
        }
        if (!preg_match('/\A[!-~]{0,1000}\z/', $place)) {
            throw new InvalidArgumentException('the place is damaged; start over with a new id');
        }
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
