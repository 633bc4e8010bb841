<?php

declare(strict_types=1);

namespace Ticketing\Tests;

use Ticketing\Client;
use Ticketing\Event\{AcquireEnded, Connected, Disconnected, LockEnded};
use Ticketing\Exception as E;

final class GatewaysTest extends TestCase
{
    private const DOWN = 'http://127.0.0.1:1';
    private const SECRET = 'the-secret-bearer-token-of-this-test';
    private const GRANT = '200 {"token": "18446744073709551615", "domain": "d", "valid_for_ms": 250000}';
    private const NOT_CURRENT = '200 {"released": false, "retried": false}';

    public function testAcquireMovesOnAfterDefiniteFailures(): void
    {
        $urls = [self::DOWN, $this->scripted(self::problem('unavailable')), $this->scripted('404 '), $this->gateway()];
        $locks = new Client($urls, onEvent: function (object $event) use (&$events) {
            $events[] = $event::class;
        });
        $this->assertTrue($locks->acquire($this->key, lease: 250)->release());
        $connected = array_fill(0, 3, Connected::class);
        $this->assertSame([Disconnected::class, ...$connected, AcquireEnded::class, LockEnded::class], $events);
    }

    public function testAcquireIsNotRepeatedIfItMayHaveSucceeded(): void
    {
        $oversized = self::GRANT . str_repeat(' ', 65_536);
        $replies = ['close', '504 timeout', '200 <html>', '200 {}', $oversized, self::problem('indeterminate')];
        $urls = [$this->scripted(...$replies), $this->gateway()];
        foreach ($replies as $_) {
            $locks = new Client($urls);
            $this->assertThrows(E\IndeterminateException::class, fn () => $locks->acquire($this->key, 5, 60), $urls[0]);
            $this->assertTrue($locks->acquire($this->key, lease: 250)->release());
        }
    }

    public function testAcquireIsNotRepeatedIfAReusedConnectionFails(): void
    {
        // The gateway either would grant a second attempt, or is gone.
        foreach ([[self::GRANT], []] as $later) {
            $url = $this->scripted('+' . self::GRANT, '+' . self::NOT_CURRENT, 'close', ...$later);
            $locks = new Client([$url, $this->gateway()]);
            $this->assertFalse($locks->acquire($this->key, lease: 250)->release());
            $this->assertThrows(E\IndeterminateException::class, fn () => $locks->acquire($this->key, 5, 60), $url);
        }
    }

    public function testConnectionIsReusedUntilAChildInheritsIt(): void
    {
        $locks = new Client($url = $this->gateway());
        $port = sprintf('%04X', parse_url($url, PHP_URL_PORT));
        $connectionsAfterLocking = function () use ($locks, $port): array {
            $locks->withLock($this->key, fn () => null, lease: 250);
            preg_match_all("/:(\w+) \w+:$port 01 /", file_get_contents('/proc/net/tcp'), $established);
            return array_unique($established[1]);
        };
        $this->assertCount(1, $before = $connectionsAfterLocking());
        // A pause of the machine can age the connection, but not every time.
        for ($tries = 0; ($after = $connectionsAfterLocking()) !== $before; $before = $after) {
            $this->assertLessThan(5, $tries++);
        }
        foreach ([fn () => $this->start('sleep', '60'), fn () => exec('true')] as $spawn) {
            $spawn();
            $this->assertCount(1, array_diff($after = $connectionsAfterLocking(), $before));
            $before = $after;
        }
    }

    public function testAcquireRetriesUntilItsWaitEnds(): void
    {
        $locks = new Client($this->scripted(self::problem('unavailable'), self::GRANT, self::problem('forbidden')));
        $ticket = $locks->acquire('k', lease: 250, wait: 60);
        $this->assertSame('18446744073709551615', $ticket->token);
        $this->assertThrows(E\PermissionDeniedException::class, $ticket->release(...));
        $down = new Client(self::DOWN);
        $this->assertThrows(E\UnavailableException::class, fn () => $down->acquire('k', 5, 0.2), self::DOWN);
    }

    public function testRetriedReleaseIsALossOnlyAfterTheLease(): void
    {
        $retried = '200 {"released": false, "retried": true}';
        foreach ([[$retried], ['close', self::NOT_CURRENT], ['hang', self::NOT_CURRENT]] as $replies) {
            $locks = new Client($this->scripted(self::GRANT, ...$replies));
            $this->assertSame(7, $locks->withLock('k', fn () => 7, lease: 250));
        }
        $locks = new Client($this->scripted(str_replace('250000', '1000', self::GRANT), $retried));
        $this->assertThrows(E\LockLostException::class, fn () => $locks->withLock('k', fn () => sleep(1), lease: 1));
    }

    public function testUnconfirmedReleaseDoesNotFailTheScope(): void
    {
        $this->iniSet('error_log', "$this->dir/errors");
        $ticket = (new Client($this->scripted(self::GRANT)))->withLock('k', fn ($ticket) => $ticket, lease: 250);
        $this->assertThrows(E\UnconfirmedReleaseException::class, $ticket->release(...));
        $this->assertStringContainsString('not acknowledged', file_get_contents("$this->dir/errors"));
    }

    public function testConfigurationErrorsNameTheirCause(): void
    {
        $ca = $this->issue('cert', 'subjectAltName = DNS:localhost');
        file_put_contents("$this->dir/token", self::SECRET . "\n");
        $byAddress = $this->gateway('--bearer-token-file=token', '--tls-cert=cert', '--tls-key=cert.key');
        $url = str_replace('127.0.0.1', 'localhost', $byAddress);
        $locks = new Client($url, tokenFile: "$this->dir/token", tlsCa: $ca);
        $this->assertTrue($locks->acquire($this->key, lease: 250)->release());
        $cases = [
            ['token', new Client($url, token: 'the-wrong-bearer-token', tlsCa: $ca)],
            ['tlsCa', new Client($url)],
            ['tlsCa', new Client($byAddress, tlsCa: $ca)],
            ['TLS', new Client(str_replace('https', 'http', $url))],
            ['TLS', new Client(str_replace('http', 'https', $this->gateway()))],
            ['connect', new Client('http://' . getenv('TEST_SERVER_ADDRESS'))],
        ];
        foreach ($cases as [$words, $locks]) {
            $this->assertThrows(E\InvalidArgumentException::class, fn () => $locks->acquire('k', 5, 30), $words);
        }
    }

    public function testATokenInPlaceOfAFileIsNotQuoted(): void
    {
        foreach (['tokenFile', 'tlsCa'] as $setting) {
            $create = fn () => new Client('https://localhost', ...[$setting => self::SECRET]);
            $error = $this->assertThrows(E\InvalidArgumentException::class, $create, $setting);
            $this->assertStringNotContainsString(self::SECRET, $error->getMessage());
        }
    }

    public function testDumpsAndTracesHideTheToken(): void
    {
        $this->iniSet('zend.exception_ignore_args', '0');
        $locks = new Client(token: self::SECRET);
        $error = $this->assertThrows(E\InvalidArgumentException::class, fn () => new Client('', self::SECRET));
        $dump = print_r([$locks, array_slice($error->getTrace(), 0, 2)], true) . var_export($locks, true);
        $this->assertStringNotContainsString(self::SECRET, $dump);
        $this->assertThrows(\Exception::class, fn () => serialize($locks));
    }

    private function scripted(string ...$replies): string
    {
        return $this->serve(PHP_BINARY, '-n', __DIR__ . '/scripts/gateway.php', ...$replies);
    }

    private static function problem(string $code): string
    {
        return '424 ' . json_encode(['code' => $code, 'detail' => 'scripted']);
    }
}
