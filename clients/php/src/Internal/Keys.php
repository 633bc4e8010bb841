<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use DateInterval;
use Ticketing\Exception\InvalidArgumentException;
use Ticketing\Key;

/** @internal A validated key or key set, in ascending order. */
final readonly class Keys
{
    private const KEYS_MAX = 16;
    private const REASON_MAX_BYTES = 64;
    private const DISMISSAL_MAX_S = 60;

    /** @var list<Key> */
    public array $keys;
    /** @var list<string> */
    public array $names;

    public function __construct(string|Key|array $keys)
    {
        $list = [];
        foreach (is_array($keys) ? $keys : [$keys] as $index => $key) {
            // ['event' => 'shared'] would otherwise lock the key "shared".
            if (is_string($index) || !(is_string($key) || $key instanceof Key)) {
                throw new InvalidArgumentException('keys must be a list of strings and Key objects');
            }
            $list[] = is_string($key) ? Key::exclusive($key) : $key;
        }
        usort($list, fn (Key $a, Key $b) => strcmp($a->name, $b->name));
        $this->keys = $list;
        $this->names = array_column($list, 'name');
        if (!$list || count($list) > self::KEYS_MAX || array_unique($this->names) !== $this->names) {
            throw new InvalidArgumentException('a key set must have 1 to ' . self::KEYS_MAX . ' keys, all distinct');
        }
    }

    /** @return array{reason: ?string, keys: list<string>, duration: float} A null `$reason` reopens the keys. */
    public function dismissal(?string $reason, string|array|null $keys, float|DateInterval $duration): array
    {
        if ($reason !== null && (strlen($reason) > self::REASON_MAX_BYTES || !preg_match('/\A\P{Cc}+\z/u', $reason))) {
            throw new InvalidArgumentException('the reason must be 1 to 64 bytes without control characters');
        }
        $isDefault = fn (Key $key) => $key->maxHolders === 1 || count($this->keys) === 1;
        $names = array_column($keys === null ? array_filter($this->keys, $isDefault) : (new self($keys))->keys, 'name');
        if (!$names || array_diff($names, $this->names)) {
            throw new InvalidArgumentException("name the keys to dismiss or reopen, from among the ticket's keys");
        }
        $duration = Options::seconds('duration', $duration, 0, self::DISMISSAL_MAX_S);
        return ['reason' => $reason, 'keys' => $names, 'duration' => $duration];
    }
}
