<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal A connection to one gateway, which libcurl opens on first use. */
final class Connection
{
    /**
     * An acquire that races the close of its connection is indeterminate. Proxies keep idle connections for longer than
     * this, and so does a gateway that has begun to drain.
     */
    private const ACQUIRE_IDLE_MAX_NS = 900_000_000;

    public readonly \CurlMultiHandle $multi;
    private readonly array $processes;
    private int $idleSinceNs = 0;

    public function __construct()
    {
        $this->multi = curl_multi_init();
        $this->processes = self::processes();
    }

    public function markIdle(): self
    {
        $this->idleSinceNs = \hrtime(true);
        return $this;
    }

    /**
     * A child process inherits the socket. It would keep a canceled acquire in the queue, and its exit would end the
     * TLS session. A release can take such risks where children cannot be listed, because it is safe to repeat.
     */
    public function isReusableFor(string $operation): bool
    {
        $isRecent = \hrtime(true) - $this->idleSinceNs < self::ACQUIRE_IDLE_MAX_NS;
        return $this->processes === self::processes()
            && ($operation === 'release' || ($isRecent && $this->processes['running'] !== false));
    }

    /** Changes with every fork. A child that has exited may have left a daemon behind. */
    private static function processes(): array
    {
        // The application's error handler may ignore `@`.
        set_error_handler(fn () => true, E_WARNING);
        try {
            $running = file_get_contents('/proc/thread-self/children');
        } finally {
            restore_error_handler();
        }
        return ['own' => getmypid(), 'running' => $running, 'exited' => getrusage(1)];
    }
}
