<?php

declare(strict_types=1);

namespace Ticketing\Testing;

use Ticketing\Exception\{DismissedException, HeldException, InvalidArgumentException};
use Ticketing\Exception\{TicketingException, TimedOutException};
use Ticketing\Internal\{Backend, Cleanup, Grant, Keys, Options, Released};
use Ticketing\{Client, Key, Place};

/**
 * An in-memory lock table with rising tokens, leases, all modes, key sets and places. Its domain is `fake`.
 *
 * A PHP test has one thread, so only the end of a lease can help a waiter. The fake therefore has its own clock,
 * which a wait advances without sleeping.
 */
final class Fake implements Backend
{
    private const POLL_INTERVAL_S = 1;
    /** A place leaves the queue after this long without a poll. */
    private const ABSENCE_S = 4.5;

    private float $time = 0;
    private int $lastToken = 0;
    /** @var array<int, Grant> By token. */
    private array $grants = [];
    /** @var list<TicketingException> */
    private array $failures = [];
    private array $dismissals = [];
    /** @var array<string, array{reason: string, until: float}> By key. */
    private array $dismissed = [];
    /** @var array<string, object> The acquires of poll() by id, in arrival order. */
    private array $places = [];

    /** Returns a new client. All clients of a fake compete for the same keys. */
    public function client(?callable $onEvent = null): Client
    {
        return new Client($this, onEvent: $onEvent);
    }

    /** Makes the next valid acquire throw `$error` and hold nothing. Several calls apply in order. */
    public function failNext(TicketingException $error): void
    {
        $this->failures[] = $error;
    }

    /** Ends every hold of a key, as if an operator had released it. A key set ends as a whole. */
    public function lose(string $key): void
    {
        $this->grants = array_filter($this->grants, fn (Grant $it) => !in_array($key, $it->keys->names, true));
    }

    /** Moves the clock forward, which ends the leases that are due. */
    public function advance(float $seconds): void
    {
        if (!is_finite($seconds) || $seconds < 0) {
            throw new InvalidArgumentException("cannot advance the clock by $seconds s");
        }
        $this->moveTo($this->time + $seconds);
    }

    /** @return list<array{reason: ?string, keys: list<string>, duration: float}> A null reason is a reopening. */
    public function dismissals(): array
    {
        return $this->dismissals;
    }

    /** The clock's seconds, from 0. */
    public function now(): float
    {
        return $this->time;
    }

    /** @internal */
    public function acquire(Keys $keys, Options $options, Cleanup $cleanup): Grant|Place
    {
        if ($this->failures) {
            throw array_shift($this->failures);
        }
        $place = $options->id === null ? null : $this->find($keys, $options);
        if ($place && !$this->isLatest($place, $options->place)) {
            return new Place(self::encode($place), self::POLL_INTERVAL_S);
        }
        $deadline = $place->deadline ?? $this->time + $options->wait;
        $returnAt = $place ? $this->time + $options->block : INF;
        if ($place) {
            $this->leave($place);
            $place->attempt++;
        }
        foreach ($options->dismissible ? $keys->names : [] as $name) {
            ['reason' => $reason, 'until' => $until] = $this->dismissed[$name] ?? ['reason' => '', 'until' => 0];
            if ($this->time < $until || ($reason !== '' && $place?->isDismissed)) {
                throw new DismissedException($name, $reason);
            }
        }
        while ($excess = max(array_map(fn (Key $key) => $this->excess($key, $place), $keys->keys))) {
            if ($this->time >= $deadline) {
                throw $options->wait > 0
                    ? new TimedOutException('not acquired: the wait timed out')
                    : new HeldException('not acquired: the key is held');
            }
            if ($this->time >= $returnAt) {
                $place->absentAt = $this->time + self::ABSENCE_S;
                return new Place(self::encode($place), self::POLL_INTERVAL_S, $excess - 1, $excess * $options->lease);
            }
            $absences = array_column($this->waiters(), 'absentAt');
            $this->moveTo(min($deadline, $returnAt, ...array_column($this->grants, 'validUntil'), ...$absences));
        }
        $token = ++$this->lastToken;
        if ($place) {
            $place->token = $token;
        }
        return $this->grants[$token] = new Grant($keys, (string) $token, 'fake', $this->time + $options->lease);
    }

    /** @internal */
    public function cancel(Keys $keys, string $id, string $place): void
    {
        $known = $this->places[$id] ?? null;
        if ($known?->keys->names !== $keys->names) {
            throw new InvalidArgumentException('the place is for another id or key');
        }
        $this->isLatest($known, $place);
        $this->leave($known);
    }

    /** @internal */
    public function release(Keys $keys, string $token, ?array $dismissal = null): Released
    {
        $held = $this->grants[$token]->keys->names ?? [];
        if (!array_intersect($held, $keys->names)) {
            return Released::NotCurrent;
        }
        if ($held !== $keys->names) {
            throw new InvalidArgumentException('the token was granted for a different set of keys');
        }
        if ($dismissal !== null) {
            $this->dismiss($dismissal);
        }
        unset($this->grants[$token]);
        return Released::Yes;
    }

    private function moveTo(float $time): void
    {
        $this->time = $time;
        $this->grants = array_filter($this->grants, fn (Grant $grant) => $grant->validUntil > $time);
    }

    private function dismiss(array $dismissal): void
    {
        ['reason' => $reason, 'keys' => $names, 'duration' => $duration] = $this->dismissals[] = $dismissal;
        foreach ($names as $name) {
            $until = max($this->time + $duration, $this->dismissed[$name]['until'] ?? 0);
            $this->dismissed[$name] = $reason === null ? null : ['reason' => $reason, 'until' => $until];
        }
        foreach ($this->places as $place) {
            if ($place->isDismissible && array_intersect($names, $place->keys->names)) {
                $place->isDismissed = $reason !== null;
                $place->absentAt = $place->isDismissed ? 0 : $place->absentAt;
            }
        }
    }

    private function find(Keys $keys, Options $options): object
    {
        if ($options->place !== null && !isset($this->places[$options->id])) {
            throw new InvalidArgumentException('the place is for another id');
        }
        $place = $this->places[$options->id] ??= (object) [
            'number' => count($this->places),
            'keys' => $keys,
            'lease' => $options->lease,
            'deadline' => $this->time + $options->wait,
            'isDismissible' => $options->dismissible,
            'isDismissed' => false,
            'attempt' => 0,
            'absentAt' => 0,
            'token' => 0,
        ];
        if ($place->keys != $keys || $place->lease !== $options->lease) {
            throw new InvalidArgumentException('this id was used with other keys, modes or lease');
        }
        return $place;
    }

    /** Whether `$value` may continue the acquire. An old one may again, once the id neither waits nor holds. */
    private function isLatest(object $place, ?string $value): bool
    {
        if ($value !== null && !preg_match("/\\Aplace-$place->number-\\d+\\z/", $value)) {
            throw new InvalidArgumentException('the place is damaged, or is for another id');
        }
        $isKnown = $place->absentAt > $this->time || isset($this->grants[$place->token]);
        return !$isKnown || $value === self::encode($place);
    }

    private static function encode(object $place): string
    {
        return "place-$place->number-$place->attempt";
    }

    private function leave(object $place): void
    {
        unset($this->grants[$place->token]);
        $place->absentAt = 0;
    }

    /** The places in the queue that arrived before `$before`. */
    private function waiters(?object $before = null): array
    {
        $earlier = array_slice($this->places, 0, $before?->number);
        return array_filter($earlier, fn (object $it) => $it->absentAt > $this->time);
    }

    /** How many holders and earlier waiters must leave before `$wanted` can be granted. */
    private function excess(Key $wanted, ?object $place): int
    {
        $others = array_column([...$this->grants, ...$this->waiters($place)], 'keys');
        $all = array_merge([$wanted], ...array_column($others, 'keys'));
        $holders = array_filter($all, fn (Key $key) => $key->name === $wanted->name);
        return max(0, count($holders) - min(array_map(fn (Key $key) => $key->maxHolders ?? PHP_INT_MAX, $holders)));
    }
}
