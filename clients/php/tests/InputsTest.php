<?php

declare(strict_types=1);

namespace Ticketing\Tests;

use Random\{Engine\Mt19937, Randomizer};
use Ticketing\Client;
use Ticketing\Exception\InvalidArgumentException;
use Ticketing\Internal\BearerToken;

/** Files and values as people save and type them, by the rules of the other libraries. */
final class InputsTest extends TestCase
{
    private const TOKEN = '0123456789abcdefghijklmnopqrstuv';
    private const BOM = "\u{feff}";
    private const FILE_MAX_BYTES = 4 << 20;
    private const BEGIN = '-----BEGIN CERTIFICATE-----';
    private const END = '-----END CERTIFICATE-----';
    private const IS_CA = 'basicConstraints = critical, CA:TRUE';
    private const LOOPBACK = 'subjectAltName = IP:127.0.0.1';

    public function testTokenIgnoresPaddingAndParsesToItself(): void
    {
        $random = new Randomizer(new Mt19937(1));
        $pick = fn (array $pieces) => implode(array_slice($random->shuffleArray($pieces), $random->getInt(0, 8)));
        $blanks = [' ', "\t", "\r\n", "\n", "\f", "\u{a0}", "\u{200b}", self::BOM];
        for ($round = 0; $round < 2_000; $round++) {
            $token = $pick(range('!', '/')) . self::TOKEN . $pick(range('w', '~'));
            $this->assertSame($token, BearerToken::parse($token));
            $this->assertSame($token, BearerToken::parse($pick($blanks) . $token . $pick($blanks)));
        }
    }

    public function testTokenIsTheSameInAFileAndInCode(): void
    {
        $url = $this->gateway('--bearer-token-file=' . $this->write(self::TOKEN));
        foreach ([self::TOKEN . "\r\n", self::BOM . self::TOKEN, "\n " . self::TOKEN . " \n\n"] as $token) {
            $this->assertWorks($url, token: $token);
            $this->assertWorks($url, tokenFile: $this->write($token));
        }
        $cases = [
            ['16 bytes', ''],
            ['16 bytes', str_repeat(' ', 20)],
            ['16 bytes', self::BOM . substr(self::TOKEN, 0, 15) . "\r\n"],
            ['UTF-16', self::utf16(self::TOKEN)],
            ['ASCII', self::TOKEN . "\n" . self::TOKEN],
            ['ASCII', self::TOKEN . ' a'],
            ['ASCII', self::TOKEN . "\0"],
            ['ASCII', self::TOKEN . "\xa0"],
        ];
        foreach ($cases as [$words, $token]) {
            $this->assertRefused($words, $url, token: $token);
            $this->assertRefused($words, $url, tokenFile: $this->write($token));
        }
    }

    public function testFilesHaveALimitAndMayBePipes(): void
    {
        $ca = $this->issue('node', self::LOOPBACK);
        $files = ['tokenFile' => $this->write(self::TOKEN), 'tlsCa' => $ca];
        $url = $this->gateway("--bearer-token-file=$files[tokenFile]", "--tls-cert=$ca", "--tls-key=$ca.key");
        ftruncate(fopen($huge = $this->write(''), 'w'), 1 << 30);
        foreach ($files as $setting => $file) {
            $with = fn (string $path) => [$setting => $path] + $files;
            $largest = str_pad(file_get_contents($file), self::FILE_MAX_BYTES, ' ', STR_PAD_LEFT);
            $this->assertWorks($url, ...$with($this->write($largest)));
            foreach ([$this->write(" $largest"), $huge, '/dev/zero'] as $path) {
                $this->assertRefused('4 MiB', $url, ...$with($path));
            }
            $this->assertRefused("$setting is a directory", $url, ...$with($this->dir));
            foreach (["$this->dir/missing", '', "a\0", "$url/openapi.json", 'data:,' . self::TOKEN] as $path) {
                $this->assertRefused("$setting: no such file", $url, ...$with($path));
            }
            posix_mkfifo($pipe = "$this->dir/$setting.pipe", 0o600);
            $this->start('cp', $this->write($largest), $pipe);
            $this->assertWorks($url, ...$with($pipe));
        }
    }

    public function testLayoutOfACaFileMakesNoDifference(): void
    {
        [$url, $ca, $other, $key] = $this->tlsGateway();
        $base64 = implode(array_slice(explode("\n", $ca), 1, -2));
        $layouts = [
            self::BOM . $other . self::BOM . $ca,
            str_replace("\n", "\r\n", $ca),
            trim($ca) . trim($other),
            trim($other) . trim($ca),
            "ca: $ca",
            str_replace("\n", " \t\n\n  ", $ca),
            self::BEGIN . "\n$base64\n" . self::END,
            self::BEGIN . "\n" . chunk_split($base64, 1, "\n") . self::END,
            "Bag Attributes\n  name: Z\xfcrich\n$other-----\n{$ca}end",
            $key . $ca . str_replace('CERTIFICATE', 'CERTIFICATE REQUEST', $other),
        ];
        foreach ($layouts as $layout) {
            $this->assertWorks($url, tlsCa: $this->write($layout));
        }
    }

    public function testNoCertificateIsDroppedInSilence(): void
    {
        [$url, $ca, $other, $key] = $this->tlsGateway();
        $lines = explode("\n", $other);
        $damages = [
            str_replace(self::BEGIN, '', $other),
            str_replace(self::END, '', $other),
            str_replace("\n", ' ', $other),
            str_replace("\n", '\n', $other),
            str_replace($lines[2], '', $other),
            str_replace($lines[2], substr($lines[2], 1), $other),
            str_replace($lines[2], "****$lines[2]", $other),
            self::BEGIN . "\n" . self::END,
            self::BEGIN . "\n" . self::TOKEN . "\n" . self::END,
            str_replace('CERTIFICATE', 'TRUSTED CERTIFICATE', $other),
            str_replace('CERTIFICATE', 'X509 CERTIFICATE', $other),
            str_replace('CERTIFICATE', 'PKCS7', $other),
            self::utf16($other),
        ];
        foreach ($damages as $damaged) {
            $this->assertRefused('PEM', $url, tlsCa: $this->write($damaged . $ca));
            $this->assertRefused('PEM', $url, tlsCa: $this->write($ca . $damaged));
        }
        $der = base64_decode(implode(array_slice($lines, 1, -2)));
        foreach (['', self::TOKEN, $key, $der, self::utf16($ca)] as $content) {
            $this->assertRefused('PEM', $url, tlsCa: $this->write($content));
        }
    }

    public function testAnyCertificateOfTheChainIsAnAnchor(): void
    {
        $root = $this->issue('root', self::IS_CA);
        $intermediate = $this->issue('intermediate', self::IS_CA, $root);
        $leaf = $this->issue('localhost', self::LOOPBACK, $intermediate);
        $chain = $this->write(file_get_contents($leaf) . file_get_contents($intermediate));
        $url = $this->gateway("--tls-cert=$chain", "--tls-key=$leaf.key");
        foreach ([$root, $intermediate, $leaf] as $anchor) {
            $this->assertWorks($url, tlsCa: $anchor);
        }
        $this->assertRefused('TLS', $url, tlsCa: $this->issue('sibling', self::LOOPBACK, $intermediate));
        // Only the common name has this host.
        $this->assertRefused('TLS', str_replace('127.0.0.1', 'localhost', $url), tlsCa: $root);
    }

    /** @return list<string> The URL, and the PEM of its certificate, of another one, and of its key. */
    private function tlsGateway(): array
    {
        // As from `openssl req -x509`.
        $ca = $this->issue('node', self::IS_CA . "\n" . self::LOOPBACK);
        $files = [$ca, $this->issue('other', self::IS_CA), "$ca.key"];
        return [$this->gateway("--tls-cert=$ca", "--tls-key=$ca.key"), ...array_map(file_get_contents(...), $files)];
    }

    private function assertWorks(string $url, string ...$settings): void
    {
        $this->assertTrue((new Client($url, ...$settings))->acquire($this->key, lease: 250)->release());
    }

    private function assertRefused(string $words, string $url, string ...$settings): void
    {
        $call = fn () => (new Client($url, ...$settings))->acquire($this->key, lease: 250);
        $error = $this->assertThrows(InvalidArgumentException::class, $call, $words);
        $this->assertStringNotContainsString(substr(self::TOKEN, 0, 12), $error->getMessage());
    }

    private function write(string $content): string
    {
        file_put_contents($path = tempnam($this->dir, 'input'), $content);
        return $path;
    }

    private static function utf16(string $ascii): string
    {
        return "\xff\xfe" . chunk_split($ascii, 1, "\0");
    }
}
