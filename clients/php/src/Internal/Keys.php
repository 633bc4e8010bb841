<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use Ticketing\Exception\InvalidArgumentException;
use Ticketing\Key;

/** @internal A validated key or key set, in ascending order. */
final readonly class Keys
{
    private const KEYS_MAX = 16;
    private const REASON_MAX_BYTES = 64;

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

    /** @return array{reason: string, keys: list<string>} */
    public function dismissal(string $reason, string|array|null $keys): array
    {
        if (strlen($reason) > self::REASON_MAX_BYTES || !preg_match('/\A\P{Cc}+\z/u', $reason)) {
            throw new InvalidArgumentException('the reason must be 1 to 64 bytes without control characters');
        }
        $exclusive = array_column(array_filter($this->keys, fn (Key $key) => $key->maxHolders === 1), 'name');
        $names = $keys === null ? ($exclusive ?: $this->names) : (new self($keys))->names;
        if ($others = array_diff($names, $exclusive)) {
            throw new InvalidArgumentException(
                'cannot dismiss the waiters of ' . implode(' ', $others) . ': the ticket must hold them exclusively'
            );
        }
        return ['reason' => $reason, 'keys' => $names];
    }
}
