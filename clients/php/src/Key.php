<?php

declare(strict_types=1);

namespace Ticketing;

use Ticketing\Exception\InvalidArgumentException;

/** A key with its mode. A name is 1 to 128 bytes of UTF-8 without space, LF or CR. */
final readonly class Key
{
    private const NAME_MAX_BYTES = 128;
    private const PERMITS_MAX = 65_535;

    /** @param ?int $maxHolders Null for a shared lock. */
    private function __construct(public string $name, public ?int $maxHolders)
    {
        if (strlen($name) > self::NAME_MAX_BYTES || !preg_match('/\A[^ \r\n]+\z/u', $name)) {
            $shown = json_encode(substr($name, 0, 140), JSON_INVALID_UTF8_SUBSTITUTE | JSON_UNESCAPED_SLASHES);
            throw new InvalidArgumentException("key $shown: must be 1 to 128 bytes of UTF-8 without space, LF or CR");
        }
    }

    /** The mode of a key that is given as a string. */
    public static function exclusive(string $name): self
    {
        return new self($name, 1);
    }

    /** Held together with any number of other shared holders. */
    public static function shared(string $name): self
    {
        return new self($name, null);
    }

    /** Held by at most `$count` callers at once, 1 to 65,535. Permits cannot be fenced. */
    public static function permits(string $name, int $count): self
    {
        if ($count < 1 || $count > self::PERMITS_MAX) {
            throw new InvalidArgumentException("$count permits: must be 1 to " . self::PERMITS_MAX);
        }
        return new self($name, $count);
    }
}
