<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use SensitiveParameterValue;
use Ticketing\Event\{Connected, Disconnected};
use Ticketing\Exception\InvalidArgumentException;

/**
 * @internal Sends one request to a gateway.
 *
 * Every request has its own connection. If a reused one fails, libcurl silently sends the POST again, so an acquire
 * could wait for its own grant, and a successful release could look like a lost lock.
 */
final class Http
{
    private const CONNECT_TIMEOUT_MS = 2_000;
    private const REPLY_MAX_BYTES = 65_536;

    /** @var array<string, bool> Whether each gateway replied to its last request. */
    private array $isUp = [];

    public function __construct(
        private readonly SensitiveParameterValue $token,
        private readonly ?string $tlsCa,
        private readonly Hook $hook,
    ) {
        if ($token->getValue() !== null && !preg_match('/\A[!-~]+\z/', $token->getValue())) {
            throw new InvalidArgumentException('the token must be printable ASCII without spaces, and not empty');
        }
        if ($tlsCa !== null && !(is_file($tlsCa) && is_readable($tlsCa))) {
            throw new InvalidArgumentException("tlsCa $tlsCa is not a readable file");
        }
    }

    /** Returns the reply's fields. Any failure has a `code` and a `detail`, as in the gateway's problem documents. */
    public function post(string $url, string $operation, array $request, float $timeout): array
    {
        $body = '';
        $curl = $this->prepare(rtrim($url, '/') . "/v1/$operation", $request, $timeout);
        curl_setopt($curl, CURLOPT_WRITEFUNCTION, function ($curl, string $data) use (&$body): int {
            $body .= $data;
            return strlen($body) <= self::REPLY_MAX_BYTES ? strlen($data) : 0;
        });
        $isUp = curl_exec($curl) !== false;
        if (($this->isUp[$url] ?? null) !== $isUp) {
            $this->isUp[$url] = $isUp;
            $this->hook->queue($isUp ? new Connected($url) : new Disconnected($url, curl_error($curl)));
        }
        $reply = $isUp ? self::parse(curl_getinfo($curl, CURLINFO_RESPONSE_CODE), $body) : self::failure($curl);
        return ['detail' => "$url: " . ($reply['detail'] ?? 'an invalid reply')] + $reply + ['code' => null];
    }

    private function prepare(string $url, array $request, float $timeout): \CurlHandle
    {
        $curl = curl_init($url);
        $headers = ['Content-Type: application/json', 'Connection: close', 'Expect:'];
        if ($this->token->getValue() !== null) {
            $headers[] = 'Authorization: Bearer ' . $this->token->getValue();
        }
        curl_setopt_array($curl, [
            CURLOPT_POSTFIELDS => json_encode($request, JSON_THROW_ON_ERROR),
            CURLOPT_HTTPHEADER => $headers,
            CURLOPT_HTTP_VERSION => CURL_HTTP_VERSION_1_1,
            CURLOPT_CONNECTTIMEOUT_MS => self::CONNECT_TIMEOUT_MS,
            CURLOPT_TIMEOUT_MS => max(1, (int) ($timeout * 1000)),
            CURLOPT_NOSIGNAL => true,
            // Do not send the token to a proxy from the environment.
            CURLOPT_PROXY => '',
        ]);
        if ($this->tlsCa !== null) {
            // A file is no directory of certificates, so this stops libcurl from also trusting the system's.
            curl_setopt_array($curl, [CURLOPT_CAINFO => $this->tlsCa, CURLOPT_CAPATH => $this->tlsCa]);
        }
        return $curl;
    }

    private static function parse(int $status, string $body): array
    {
        $reply = json_decode($body, true);
        $reply = is_array($reply) ? array_filter($reply, is_scalar(...)) : [];
        if ($status === 200 || isset($reply['code'], $reply['detail'])) {
            return $reply;
        }
        $detail = "HTTP status $status, not from a gateway";
        return match (true) {
            // A proxy may have forwarded the request before it failed.
            $status < 300, $status === 408, $status >= 499 => ['code' => 'indeterminate', 'detail' => $detail],
            $status === 429 => ['code' => 'unavailable', 'detail' => $detail],
            default => ['code' => 'misconfigured', 'detail' => "$detail; check `connect`"],
        };
    }

    private static function failure(\CurlHandle $curl): array
    {
        [$number, $error] = [curl_errno($curl), curl_error($curl)];
        $isPlain = $number === CURLE_SSL_CONNECT_ERROR && str_contains($error, 'wrong version number');
        $remedy = match (true) {
            $number === CURLE_SSL_CACERT, $number === CURLE_SSL_CACERT_BADFILE => 'TLS: check `tlsCa` and the host',
            $isPlain => 'the gateway does not use TLS; use http:// in `connect`',
            $number === CURLE_UNSUPPORTED_PROTOCOL => 'check the port in `connect`, and use https:// for TLS',
            default => null,
        };
        if ($remedy !== null) {
            return ['code' => 'misconfigured', 'detail' => "$error; $remedy"];
        }
        $wasSent = curl_getinfo($curl, CURLINFO_REQUEST_SIZE) > 0;
        return ['code' => $wasSent ? 'indeterminate' : 'unavailable', 'detail' => $error];
    }
}
