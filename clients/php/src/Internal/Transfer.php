<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal One HTTP request. Unlike `curl_exec`, it lets PHP run signal handlers during the wait. */
final class Transfer
{
    private const REPLY_MAX_BYTES = 65_536;
    /** A signal ends a poll at once, unless it arrives just before the poll. */
    private const POLL_S = 0.1;
    /** Prevents a busy loop while libcurl has no socket to poll. */
    private const IDLE_PAUSE_US = 1_000;
    /** PHP does not define it. */
    private const CURLE_SEND_FAIL_REWIND = 65;

    /** Null once the transfer has ended. */
    private ?\CurlMultiHandle $multi;

    public function __construct(public readonly \CurlHandle $curl, public readonly Connection $connection)
    {
        // A write callback would be a place where a signal handler runs inside libcurl.
        curl_setopt($curl, CURLOPT_RETURNTRANSFER, true);
        $this->multi = $connection->multi;
        curl_multi_add_handle($this->multi, $curl);
    }

    /** Returns the reply's body, or null after a failure. */
    public function wait(): ?string
    {
        while ($this->advance()) {
            if (curl_multi_select($this->multi, self::POLL_S) < 1) {
                \usleep(self::IDLE_PAUSE_US);
            }
        }
        $result = curl_multi_info_read($this->multi)['result'] ?? null;
        $this->close();
        return $result === CURLE_OK && !$this->isOversized() ? $this->body() : null;
    }

    /** Closes the connection of an unfinished request, and returns as much of the reply's body as has arrived. */
    public function abort(): string
    {
        if ($this->multi !== null && $this->wasSent()) {
            $this->advance();
        }
        $this->close();
        return $this->body();
    }

    public function wasSent(): bool
    {
        return curl_getinfo($this->curl, CURLINFO_REQUEST_SIZE) > 0;
    }

    public function error(): string
    {
        return match (true) {
            $this->isOversized() => 'the reply is over ' . self::REPLY_MAX_BYTES . ' bytes',
            curl_errno($this->curl) === self::CURLE_SEND_FAIL_REWIND => 'the connection was closed before the reply',
            default => curl_error($this->curl),
        };
    }

    /** Returns whether to go on. */
    private function advance(): bool
    {
        return curl_multi_exec($this->multi, $running) === CURLM_OK && $running > 0 && !$this->isOversized();
    }

    private function isOversized(): bool
    {
        return strlen($this->body()) > self::REPLY_MAX_BYTES;
    }

    private function body(): string
    {
        return (string) curl_multi_getcontent($this->curl);
    }

    private function close(): void
    {
        if ($this->multi !== null) {
            curl_multi_remove_handle($this->multi, $this->curl);
            $this->multi = null;
        }
    }
}
