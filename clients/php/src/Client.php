<?php

declare(strict_types=1);

namespace Ticketing;

use DateInterval;
use SensitiveParameter;
use SensitiveParameterValue;
use Ticketing\Event\AcquireEnded;
use Ticketing\Exception\{InvalidArgumentException, LeaseTooShortException, LockLostException, TicketingException};
use Ticketing\Internal\{Backend, BearerToken, File, Gateways, Grant, Hook, Http, Keys, Options, Released, RequestEnd};

/** Takes locks through `ticketing gateway`. Creating a client opens no connection. Numeric durations are seconds. */
final class Client
{
    private const TOKEN_MAX = '18446744073709551615';
    private const URL = '~\A(https?)://([\w.-]+|\[[\da-fA-F:.]+\])(:\d{1,5})?(/[\w./-]*)?\z~';

    private readonly Backend $backend;
    private readonly Hook $hook;

    /**
     * @param string|list<string>|Backend $connect The URLs of one cluster's gateways, in order of preference.
     * @param ?string $token The gateways' bearer token: at least 16 bytes. Blanks around it are ignored.
     * @param ?string $tokenFile The file with that token, if `$token` is null.
     * @param ?string $tlsCa For https:// URLs, trust only the certificates in this PEM file.
     * @param ?callable(object): mixed $onEvent Receives the objects of Ticketing\Event at the end of each call.
     * @throws InvalidArgumentException A setting is invalid, or a file is unreadable.
     */
    public function __construct(
        #[SensitiveParameter] string|array|Backend $connect = 'http://127.0.0.1:8225',
        #[SensitiveParameter] ?string $token = null,
        #[SensitiveParameter] ?string $tokenFile = null,
        #[SensitiveParameter] ?string $tlsCa = null,
        ?callable $onEvent = null,
    ) {
        $this->hook = new Hook($onEvent);
        $token ??= $tokenFile === null ? null : File::read('tokenFile', $tokenFile);
        $secret = new SensitiveParameterValue($token === null ? null : BearerToken::parse($token));
        $this->backend = $connect instanceof Backend
            ? $connect
            : new Gateways(self::urls((array) $connect, $tlsCa), new Http($secret, $tlsCa, $this->hook));
    }

    /**
     * Runs `$work` with the lock held, and returns its result. The other arguments are those of acquire().
     *
     * @template T
     * @param callable(Ticket): T $work
     * @return T
     * @throws LockLostException The work ended normally, but the lock was lost before its release.
     * @throws TicketingException As for acquire(). The work has not run.
     */
    public function withLock(
        string|Key|array $keys,
        callable $work,
        float|DateInterval $lease,
        float|DateInterval $wait = 0,
        float|DateInterval $minWork = 0,
        bool $dismissible = false,
    ): mixed {
        $ticket = $this->acquire($keys, $lease, $wait, $minWork, $dismissible);
        $ticket->isScoped = true;
        try {
            $result = $work($ticket);
        } finally {
            $wasHeld = $ticket->finish();
        }
        if ($result instanceof \Generator) {
            throw new InvalidArgumentException('the work returned a generator, which would run after the release');
        }
        return $wasHeld ? $result : throw new LockLostException(
            'the lock was lost before the work ended: ' . implode(' ', $ticket->keys) . " with token $ticket->token"
        );
    }

    /**
     * Acquires one key, or up to 16 atomically. It returns at most 10 s after the wait, even if a gateway hangs.
     *
     * @param string|Key|list<string|Key> $keys A string is an exclusive key.
     * @param float|DateInterval $lease How long the lock may be held, from the grant: 1 to 250 s, rounded up.
     * @param float|DateInterval $wait How long to wait in the queue, at most 255 s. The default of 0 tries once.
     * @param float|DateInterval $minWork A grant with less of its lease left is released.
     * @param bool $dismissible Whether a holder may end this wait with Ticket::releaseAndDismiss().
     * @throws Exception\NotAcquiredException The lock was definitely not acquired.
     * @throws Exception\IndeterminateException The outcome is unknown. Do not start the work.
     * @throws InvalidArgumentException An argument is invalid, or every gateway rejects this client.
     */
    public function acquire(
        string|Key|array $keys,
        float|DateInterval $lease,
        float|DateInterval $wait = 0,
        float|DateInterval $minWork = 0,
        bool $dismissible = false,
    ): Ticket {
        [$keys, $options] = [new Keys($keys), new Options($lease, $wait, $minWork, $dismissible)];
        RequestEnd::install();
        [$startedAt, $outcome] = [$this->backend->now(), 'canceled'];
        $cleanup = RequestEnd::beginAcquire();
        try {
            $grant = $this->backend->acquire($keys, $options, $cleanup);
            $this->checkLease($grant, $options);
            $ticket = new Ticket($this->backend, $this->hook, $grant);
            [$outcome, $cleanup->action] = ['acquired', null];
        } catch (TicketingException $error) {
            [$outcome, $cleanup->action] = [$error::OUTCOME, null];
            throw $error;
        } finally {
            RequestEnd::endAcquire($cleanup);
            $this->hook->flush(new AcquireEnded($keys->names, $outcome, $this->backend->now() - $startedAt));
        }
        // The hook has used some of the lease.
        $this->checkLease($grant, $options, $ticket);
        return $ticket;
    }

    /**
     * Releases the lock that `$token` holds, whichever process acquired it, like Ticket::release().
     *
     * @param string|Key|list<string|Key> $keys The whole key set.
     */
    public function release(string|Key|array $keys, string|int $token): bool
    {
        $token = (string) $token;
        if (!preg_match('/\A[1-9]\d{0,19}\z/', $token) || strcmp(sprintf('%020s', $token), self::TOKEN_MAX) > 0) {
            throw new InvalidArgumentException('the token must be an integer from 1 to ' . self::TOKEN_MAX);
        }
        try {
            return $this->backend->release(new Keys($keys), $token) === Released::Yes;
        } finally {
            $this->hook->flush();
        }
    }

    /** Releases all clients' tickets, except those of a running withLock(). Call it between a worker's jobs. */
    public static function releaseAll(): void
    {
        RequestEnd::releaseUnscoped();
    }

    private function checkLease(Grant $grant, Options $options, ?Ticket $ticket = null): void
    {
        $left = $grant->validUntil - $this->backend->now();
        if ($left > 0 && $left >= $options->minWork) {
            return;
        }
        ($ticket ?? new Ticket($this->backend, new Hook(null), $grant))->finish();
        throw new LeaseTooShortException(
            sprintf('not acquired: only %.3F s of the lease was left; use a longer lease', max(0, $left))
        );
    }

    private static function urls(#[SensitiveParameter] array $urls, #[SensitiveParameter] ?string $tlsCa): array
    {
        foreach ($urls ?: [null] as $url) {
            // The URL is not quoted, because it may contain a password.
            if (!is_string($url) || !preg_match(self::URL, $url, $parts) || parse_url($url) === false) {
                throw new InvalidArgumentException('connect must be one or more URLs like http://127.0.0.1:8225');
            }
            if ($tlsCa !== null && $parts[1] !== 'https') {
                throw new InvalidArgumentException("tlsCa is set, but $url does not use TLS; use https://");
            }
        }
        return array_values(array_unique($urls));
    }
}
