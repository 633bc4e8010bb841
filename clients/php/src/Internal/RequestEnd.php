<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use Ticketing\{Event, Exception, Ticket};

/**
 * @internal Releases the tickets of the withLock() calls that the end of the request has cut short.
 *
 * `exit` skips `finally` blocks, and a fatal error also skips destructors. A shutdown function can be skipped too, and
 * runs before destructors and session writes that may need the lock. PHP always closes open streams after all of
 * those, so this class is the wrapper of a stream that stays open.
 */
final class RequestEnd
{
    /** Freed first, so that the releases can run after the script has exhausted its memory limit. */
    private const RESERVE_BYTES = 256 << 10;
    /** Classes that a release needs. By then, the autoloader may be gone or out of memory. */
    private const PRELOAD = [
        Released::class,
        Event\Connected::class,
        Event\Disconnected::class,
        Event\LockEnded::class,
        Exception\PermissionDeniedException::class,
        Exception\UnconfirmedReleaseException::class,
    ];

    /** @var resource|null PHP sets this on every stream wrapper. */
    public $context;

    /** @var array<int, Ticket> */
    private static array $tickets = [];
    /** @var array<int, Cleanup> One for each running acquire. */
    private static array $cleanups = [];
    private static string $reserve = '';
    /** @var resource|null */
    private static $stream = null;

    public static function add(Ticket $ticket): void
    {
        // Forgetting expired tickets bounds the memory of a worker that never ends.
        self::$tickets = array_filter(self::$tickets, fn (Ticket $held) => $held->timeLeft() > 0);
        self::$tickets[spl_object_id($ticket)] = $ticket;
    }

    public static function remove(Ticket $ticket): void
    {
        unset(self::$tickets[spl_object_id($ticket)]);
    }

    public static function beginAcquire(): Cleanup
    {
        $cleanup = new Cleanup();
        return self::$cleanups[spl_object_id($cleanup)] = $cleanup;
    }

    public static function endAcquire(Cleanup $cleanup): void
    {
        $cleanup->run();
        unset(self::$cleanups[spl_object_id($cleanup)]);
    }

    public static function releaseUnscoped(): void
    {
        foreach (self::$tickets as $ticket) {
            if (!$ticket->isScoped) {
                $ticket->revoke();
            }
        }
    }

    public static function install(): void
    {
        if (self::$stream !== null) {
            return;
        }
        array_map(class_exists(...), self::PRELOAD);
        self::$reserve = str_repeat(' ', self::RESERVE_BYTES);
        // The name differs between copies of this library in other namespaces.
        $scheme = 'ticketing' . crc32(self::class);
        stream_wrapper_register($scheme, self::class);
        self::$stream = fopen("$scheme://", 'r');
    }

    // phpcs:disable PSR1.Methods.CamelCapsMethodName
    public function stream_open(): bool
    {
        return true;
    }

    public function stream_close(): void
    {
        self::$reserve = '';
        array_map(self::endAcquire(...), self::$cleanups);
        while ($ticket = array_pop(self::$tickets)) {
            if ($ticket->isScoped) {
                $ticket->revoke();
            }
        }
    }
}
