<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use SensitiveParameter;
use SensitiveParameterValue;
use Ticketing\Event\{Connected, Disconnected};

/** @internal Sends each request at most once, and keeps one idle connection per gateway. */
final class Http
{
    private const CONNECT_TIMEOUT_MS = 2_000;

    /** @var array<string, bool> Whether each gateway replied to its last request. */
    private array $isUp = [];
    /** @var array<string, Connection> A connection in use is absent, so a call from a signal handler opens its own. */
    private array $idle = [];
    private readonly array $tlsOptions;

    public function __construct(
        private readonly SensitiveParameterValue $token,
        #[SensitiveParameter] ?string $tlsCa,
        private readonly Hook $hook,
    ) {
        $this->tlsOptions = $tlsCa === null ? [] : self::trusting($tlsCa);
    }

    /** Returns the reply's fields. Any failure has a `code` and a `detail`, as in the gateway's problem documents. */
    public function send(string $url, Transfer $transfer): array
    {
        $body = $transfer->wait();
        $isUp = $body !== null;
        if ($isUp) {
            $this->idle[$url] = $transfer->connection->markIdle();
        }
        if (($this->isUp[$url] ?? null) !== $isUp) {
            $this->isUp[$url] = $isUp;
            $this->hook->queue($isUp ? new Connected($url) : new Disconnected($url, $transfer->error()));
        }
        $status = curl_getinfo($transfer->curl, CURLINFO_RESPONSE_CODE);
        $reply = $isUp ? self::parse($status, $body) : self::failure($transfer);
        return ['detail' => "$url: " . ($reply['detail'] ?? 'an invalid reply')] + $reply + ['code' => null];
    }

    public function prepare(string $url, string $operation, array $request, float $timeout): Transfer
    {
        $curl = curl_init(rtrim($url, '/') . "/v1/$operation");
        $headers = ['Content-Type: application/json', 'Expect:'];
        if ($this->token->getValue() !== null) {
            $headers[] = 'Authorization: Bearer ' . $this->token->getValue();
        }
        curl_setopt_array($curl, self::postOnce(json_encode($request, JSON_THROW_ON_ERROR)) + [
            CURLOPT_HTTPHEADER => $headers,
            CURLOPT_HTTP_VERSION => CURL_HTTP_VERSION_1_1,
            CURLOPT_CONNECTTIMEOUT_MS => self::CONNECT_TIMEOUT_MS,
            CURLOPT_TIMEOUT_MS => max(1, (int) ($timeout * 1000)),
            CURLOPT_NOSIGNAL => true,
            // Do not send the token to a proxy from the environment.
            CURLOPT_PROXY => '',
        ] + $this->tlsOptions);
        $idle = $this->idle[$url] ?? null;
        unset($this->idle[$url]);
        return new Transfer($curl, $idle?->isReusableFor($operation) ? $idle : new Connection());
    }

    private static function trusting(#[SensitiveParameter] string $file): array
    {
        $certificates = Pem::certificates(File::read('tlsCa', $file));
        // A file is no directory of certificates, so this stops libcurl from also trusting the system's.
        $options = [CURLOPT_CAINFO => $file, CURLOPT_CAPATH => $file];
        // The blob overrides CAINFO. Before 7.77, libcurl can only read the file itself.
        return defined('CURLOPT_CAINFO_BLOB') ? $options + [CURLOPT_CAINFO_BLOB => $certificates] : $options;
    }

    /**
     * If a reused connection fails, libcurl silently sends the request again, so an acquire could wait for its own
     * grant, and a successful release could look like a lost lock. It cannot do that with a body that it cannot rewind.
     */
    private static function postOnce(string $body): array
    {
        return [
            CURLOPT_CUSTOMREQUEST => 'POST',
            CURLOPT_UPLOAD => true,
            CURLOPT_INFILESIZE => strlen($body),
            CURLOPT_READFUNCTION => static function ($curl, $file, int $maxBytes) use (&$body): string {
                [$chunk, $body] = [substr($body, 0, $maxBytes), substr($body, $maxBytes)];
                return $chunk;
            },
        ];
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

    private static function failure(Transfer $transfer): array
    {
        [$number, $error] = [curl_errno($transfer->curl), $transfer->error()];
        $isPlain = $number === CURLE_SSL_CONNECT_ERROR && str_contains($error, 'wrong version number');
        $remedy = match (true) {
            $number === CURLE_UNSUPPORTED_PROTOCOL => 'check the port in `connect`, and use https:// for TLS',
            // libcurl reconnects before it finds that it cannot repeat the request, so that error may be the last.
            $transfer->wasSent() => null,
            $number === CURLE_SSL_CACERT => 'TLS: check `tlsCa` and the host',
            $number === CURLE_SSL_CACERT_BADFILE => 'TLS: each PEM certificate in `tlsCa` must be valid X.509',
            $isPlain => 'the gateway does not use TLS; use http:// in `connect`',
            default => null,
        };
        if ($remedy !== null) {
            return ['code' => 'misconfigured', 'detail' => "$error; $remedy"];
        }
        return ['code' => $transfer->wasSent() ? 'indeterminate' : 'unavailable', 'detail' => $error];
    }
}
