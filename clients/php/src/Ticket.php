<?php

declare(strict_types=1);

namespace Ticketing;

use DateInterval;
use Ticketing\Event\LockEnded;
use Ticketing\Exception\{InvalidArgumentException, TicketingException};
use Ticketing\Internal\{Backend, Grant, Hook, Released, RequestEnd};

/** A held lock. Outside Client::withLock(), it stays held until you release it or its lease ends. */
final class Ticket
{
    /** The fencing token, an unsigned 64-bit integer in decimal. Have the database reject older ones. */
    public readonly string $token;
    /** The issuer of the token. Tokens are comparable only within one domain. */
    public readonly string $domain;
    /** @var list<string> The locked keys, sorted. */
    public readonly array $keys;
    /** @internal Whether Client::withLock() will release it. */
    public bool $isScoped = false;

    private readonly float $startedAt;
    private readonly int|false $pid;
    private ?string $outcome = null;
    private Released|TicketingException $result = Released::NotCurrent;

    /** @internal */
    public function __construct(
        private readonly Backend $backend,
        private readonly Hook $hook,
        private readonly Grant $grant,
    ) {
        $this->token = $grant->token;
        $this->domain = $grant->domain;
        $this->keys = $grant->keys->names;
        $this->startedAt = $backend->now();
        $this->pid = getmypid();
        RequestEnd::add($this);
    }

    /** A lower bound on the lease's remaining seconds. It is 0 after a release or detach, and in a forked child. */
    public function timeLeft(): float
    {
        return $this->isActive() ? max(0, $this->grant->validUntil - $this->backend->now()) : 0;
    }

    /**
     * Releases the lock, trying the gateways for up to 5 s. Further calls give the same result.
     *
     * @return bool Whether the token was still current. After a detach or in a forked child, this only returns false.
     * @throws Exception\UnconfirmedReleaseException No definite reply arrived.
     * @throws InvalidArgumentException The gateways rejected the release.
     */
    public function release(): bool
    {
        $this->send(null);
        return $this->result instanceof Released ? $this->result === Released::Yes : throw $this->result;
    }

    /**
     * Like release(), but the dismissible waiters get a DismissedException in place of the lock.
     *
     * @param string $reason 1 to 64 bytes of UTF-8 without control characters, such as "sold out".
     * @param string|list<string>|null $keys Whose waiters to dismiss; by default, one key or a set's exclusive keys.
     * @param float|DateInterval $duration For how long new acquires are dismissed too, at most 60 s.
     * @throws InvalidArgumentException An argument is invalid. The lock is released without a dismissal.
     */
    public function releaseAndDismiss(
        string $reason,
        string|array|null $keys = null,
        float|DateInterval $duration = 0,
    ): bool {
        return $this->releaseWith($reason, $keys, $duration);
    }

    /** Like releaseAndDismiss(), but ends a lasting dismissal of the keys. */
    public function releaseAndReopen(string|array|null $keys = null): bool
    {
        return $this->releaseWith(null, $keys, 0);
    }

    /** Returns the token and leaves the lock held, for a later request to pass to Client::release(). */
    public function detach(): string
    {
        if ($this->isActive()) {
            $now = $this->backend->now();
            $this->end($now < $this->grant->validUntil ? 'detached' : 'lost', $now);
        }
        return $this->token;
    }

    /** @internal Releases without throwing, unless the ticket has ended. Returns false if the lock was lost. */
    public function finish(): bool
    {
        if ($this->isActive()) {
            $this->send(null);
            if ($this->result instanceof TicketingException) {
                error_log('ticketing: ' . json_encode($this->keys) . ": {$this->result->getMessage()}");
            }
        }
        return $this->outcome !== 'lost';
    }

    /** @internal Releases on behalf of the holder, whose own release() then returns false. */
    public function revoke(): void
    {
        if ($this->isActive()) {
            $this->finish();
            $this->result = Released::NotCurrent;
        }
    }

    /** A copy would not know that the original was released or detached. */
    private function __clone()
    {
    }

    private function releaseWith(?string $reason, string|array|null $keys, float|DateInterval $duration): bool
    {
        try {
            $dismissal = $this->grant->keys->dismissal($reason, $keys, $duration);
        } finally {
            $this->send($dismissal ?? null);
        }
        return $this->release();
    }

    private function isActive(): bool
    {
        return $this->outcome === null && $this->pid === getmypid();
    }

    private function send(?array $dismissal): void
    {
        if (!$this->isActive()) {
            return;
        }
        $endedAt = $this->backend->now();
        try {
            $this->result = $this->backend->release($this->grant->keys, $this->token, $dismissal);
        } catch (TicketingException $error) {
            $this->result = $error;
        }
        // The table of docs/reference/clients.md#lost-locks.
        $outcome = match (true) {
            $this->result === Released::Yes => 'released',
            $this->result === Released::NotCurrent, $endedAt >= $this->grant->validUntil => 'lost',
            $this->result === Released::NotCurrentAfterRetry => 'released',
            default => 'unconfirmed',
        };
        $this->end($outcome, $endedAt);
    }

    private function end(string $outcome, float $endedAt): void
    {
        $this->outcome = $outcome;
        RequestEnd::remove($this);
        $this->hook->flush(new LockEnded($this->keys, $outcome, $endedAt - $this->startedAt));
    }
}
