<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use Ticketing\Exception;
use Ticketing\Key;

/** @internal Calls the gateway that last worked, and moves on to the next one where that is safe. */
final class Gateways implements Backend
{
    private const RETRY_PAUSE_US = 100_000;
    /** How long after the wait a gateway may reply. */
    private const REPLY_GRACE_S = 10;
    private const RELEASE_TIMEOUT_S = 5;
    /** Leaves time to try another gateway after a silent one. */
    private const RELEASE_ATTEMPT_S = 3;
    private const CONFIGURATION_CODES = ['misconfigured', 'unauthorized'];

    /** @param list<string> $urls */
    public function __construct(private array $urls, private readonly Http $http)
    {
    }

    public function now(): float
    {
        return \hrtime(true) / 1e9;
    }

    public function acquire(Keys $keys, Options $options, Cleanup $cleanup): Grant
    {
        $deadline = $this->now() + $options->wait;
        $request = self::target($keys->keys) + ['lease_s' => $options->lease, 'dismissible' => $options->dismissible];
        $failures = [];
        foreach ($this->attempts($deadline, $deadline + self::REPLY_GRACE_S / 2) as $url) {
            $sentAt = $this->now();
            // Never round down to 0, which would turn "timed out" into "held".
            $request['wait_s'] = $options->wait > 0 ? max(0.001, round($deadline - $sentAt, 3)) : 0;
            $transfer = $this->http->prepare($url, 'acquire', $request, $deadline + self::REPLY_GRACE_S - $sentAt);
            $cleanup->action = fn () => $this->abandon($keys, $transfer);
            $reply = $this->http->send($url, $transfer);
            if (self::isGrant($reply)) {
                return new Grant($keys, $reply['token'], $reply['domain'], $sentAt + $reply['valid_for_ms'] / 1000);
            }
            if (!in_array($reply['code'], ['unavailable', ...self::CONFIGURATION_CODES], true)) {
                $error = self::error($reply);
                if ($error instanceof Exception\IndeterminateException) {
                    $this->rotate();
                }
                throw $error;
            }
            $failures[$url] = $reply;
            $this->checkConfiguration($failures);
        }
        throw new Exception\UnavailableException('not acquired: ' . self::describe($failures));
    }

    public function release(Keys $keys, string $token, ?array $dismissal = null): Released
    {
        ['reason' => $reason, 'keys' => $names, 'duration' => $duration] = $dismissal;
        $request = ['token' => $token] + match (true) {
            $dismissal === null => [],
            $reason === null => ['reopen' => ['keys' => $names]],
            default => ['dismiss' => ['reason' => $reason, 'keys' => $names, 'duration_s' => $duration]],
        };
        $deadline = $this->now() + self::RELEASE_TIMEOUT_S;
        $request += count($keys->names) === 1 ? ['key' => $keys->names[0]] : ['keys' => $keys->names];
        [$failures, $isInDoubt] = [[], false];
        foreach ($this->attempts($deadline, $deadline) as $url) {
            $timeout = min(self::RELEASE_ATTEMPT_S, $deadline - $this->now());
            $reply = $this->http->send($url, $this->http->prepare($url, 'release', $request, $timeout));
            if (is_bool($reply['released'] ?? null)) {
                return match (true) {
                    $reply['released'] => Released::Yes,
                    $isInDoubt, !empty($reply['retried']) => Released::NotCurrentAfterRetry,
                    default => Released::NotCurrent,
                };
            }
            if (in_array($reply['code'], ['invalid', 'forbidden'], true)) {
                throw self::error($reply);
            }
            $isInDoubt = $isInDoubt || !in_array($reply['code'], ['unavailable', ...self::CONFIGURATION_CODES], true);
            $failures[$url] = $reply;
            $this->checkConfiguration($failures);
        }
        throw new Exception\UnconfirmedReleaseException(
            'release not acknowledged; the lease will expire instead: ' . self::describe($failures)
        );
    }

    /** Closing the connection cancels a waiting acquire, but a grant that has arrived needs a release. */
    private function abandon(Keys $keys, Transfer $transfer): void
    {
        $reply = json_decode($transfer->abort(), true);
        try {
            if (is_array($reply) && self::isGrant($reply)) {
                $this->release($keys, $reply['token']);
            }
        } catch (Exception\TicketingException $error) {
            error_log('ticketing: ' . json_encode($keys->names) . ": {$error->getMessage()}");
        }
    }

    /** Yields the URLs in rounds. No further round starts after `$repeatUntil`, and no attempt after `$stopAt`. */
    private function attempts(float $repeatUntil, float $stopAt): \Generator
    {
        $attempts = 0;
        do {
            yield $this->urls[0];
            $this->rotate();
            if (++$attempts % count($this->urls) === 0) {
                if ($this->now() >= $repeatUntil) {
                    return;
                }
                \usleep(random_int(self::RETRY_PAUSE_US / 2, self::RETRY_PAUSE_US));
            }
        } while ($this->now() < $stopAt);
    }

    private function rotate(): void
    {
        $this->urls[] = array_shift($this->urls);
    }

    private function checkConfiguration(array $failures): void
    {
        if (count(array_intersect(array_column($failures, 'code'), self::CONFIGURATION_CODES)) === count($this->urls)) {
            throw new Exception\InvalidArgumentException(self::describe($failures));
        }
    }

    private static function describe(array $failures): string
    {
        return implode('; ', array_column($failures, 'detail'));
    }

    /** @param list<Key> $keys */
    private static function target(array $keys): array
    {
        $items = array_map(fn (Key $key) => ['key' => $key->name] + match ($key->maxHolders) {
            1 => [],
            null => ['shared' => true],
            default => ['permits' => $key->maxHolders],
        }, $keys);
        return count($items) === 1 ? $items[0] : ['keys' => $items];
    }

    private static function isGrant(array $reply): bool
    {
        return is_string($reply['token'] ?? null)
            && is_string($reply['domain'] ?? null)
            && is_int($reply['valid_for_ms'] ?? null);
    }

    private static function error(array $reply): Exception\TicketingException
    {
        ['detail' => $detail, 'key' => $key, 'reason' => $reason] = $reply + ['key' => '', 'reason' => ''];
        return match ($reply['code']) {
            'held' => new Exception\HeldException($detail),
            'overloaded' => new Exception\OverloadedException($detail),
            'timed_out' => new Exception\TimedOutException($detail),
            'lease_too_short' => new Exception\LeaseTooShortException($detail),
            'dismissed' => new Exception\DismissedException((string) $key, (string) $reason),
            'forbidden' => new Exception\PermissionDeniedException($detail),
            'invalid' => new Exception\InvalidArgumentException($detail),
            default => new Exception\IndeterminateException("outcome unknown; do not start the work: $detail"),
        };
    }
}
