<?php

declare(strict_types=1);

namespace Ticketing\Testing;

use Ticketing\Exception\{DismissedException, HeldException, InvalidArgumentException};
use Ticketing\Exception\{TicketingException, TimedOutException};
use Ticketing\Internal\{Backend, Cleanup, Grant, Keys, Options, Released};
use Ticketing\{Client, Key};

/**
 * An in-memory lock table with rising tokens, leases, all modes, key sets and dismissal. Its domain is `fake`.
 * Tokens follow the wall clock, so a later fake, in any process, passes the fences that this one leaves in a database.
 *
 * A PHP test has one thread, so only the end of a lease can help a waiter. The fake therefore has its own clock,
 * which a wait advances without sleeping.
 */
final class Fake implements Backend
{
    /** A float, because it exceeds a 32-bit build's integers. */
    private static float $lastToken = 0;

    private float $time = 0;
    /** @var array<int, Grant> By token. */
    private array $grants = [];
    /** @var list<TicketingException> */
    private array $failures = [];
    private array $dismissals = [];
    /** @var array<string, array{reason: string, until: float}> By key. */
    private array $dismissed = [];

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
    public function acquire(Keys $keys, Options $options, Cleanup $cleanup): Grant
    {
        if ($this->failures) {
            throw array_shift($this->failures);
        }
        $deadline = $this->time + $options->wait;
        foreach ($options->dismissible ? $keys->names : [] as $name) {
            ['reason' => $reason, 'until' => $until] = $this->dismissed[$name] ?? ['reason' => '', 'until' => 0];
            if ($this->time < $until) {
                throw new DismissedException($name, $reason);
            }
        }
        while (array_filter($keys->keys, $this->isFull(...))) {
            if ($this->time >= $deadline) {
                throw $options->wait > 0
                    ? new TimedOutException('not acquired: the wait timed out')
                    : new HeldException('not acquired: the key is held');
            }
            $this->moveTo(min($deadline, ...array_column($this->grants, 'validUntil')));
        }
        self::$lastToken = max(self::$lastToken + 1, floor(\microtime(true) * 1e6));
        $token = sprintf('%.0F', self::$lastToken);
        return $this->grants[$token] = new Grant($keys, $token, 'fake', $this->time + $options->lease);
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
    }

    private function isFull(Key $wanted): bool
    {
        $all = array_merge([$wanted], ...array_map(fn (Grant $grant) => $grant->keys->keys, $this->grants));
        $holders = array_filter($all, fn (Key $key) => $key->name === $wanted->name);
        return count($holders) > min(array_map(fn (Key $key) => $key->maxHolders ?? PHP_INT_MAX, $holders));
    }
}
