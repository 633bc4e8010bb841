<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use SensitiveParameter;
use Ticketing\Exception\InvalidArgumentException;

/** @internal Reads the `tlsCa` file, which may also hold a private key. */
final class Pem
{
    private const BEGIN = '-----BEGIN ';
    private const END = '-----END ';
    private const DASHES = '-----';
    private const COMMENT = '~^(?:\xef\xbb\xbf)?[ \t\f]*+#.*+~m';
    /** An END line or a certificate's Base64, which belong inside a section. */
    private const REMAINS = '~-----END |MII[A-Za-z0-9+/]{57}~';
    private const OTHER_CERTIFICATE_LABEL = '~\A(?!CERTIFICATE\z)(?i:PKCS7\z|(?!.*REQUEST).*CERT)~';

    /** Returns all the certificates in the layout that every TLS library reads. libcurl parses their X.509. */
    public static function certificates(#[SensitiveParameter] string $content): string
    {
        if (str_contains($content, "\0")) {
            throw self::invalid(
                'the file has DER or UTF-16 data; it must be PEM in UTF-8 (`openssl x509 -inform der` converts DER)'
            );
        }
        $sections = explode(self::BEGIN, preg_replace(self::COMMENT, '', strtr($content, "\r", "\n")));
        if (preg_match(self::REMAINS, $sections[0])) {
            throw self::invalid('PEM section 1 lacks its BEGIN line');
        }
        $certificates = '';
        for ($number = 1; $number < count($sections); $number++) {
            $certificates .= self::section($sections[$number], "PEM section $number");
        }
        return $certificates ?: throw self::invalid('the file has no PEM certificate');
    }

    /** Takes the text from one BEGIN to the next. The result is empty for a key or the like. */
    private static function section(#[SensitiveParameter] string $section, string $name): string
    {
        [$start, $end, $surplusEnd] = explode(self::END, $section, 3) + [1 => '', 2 => null];
        [$label, $body] = explode(self::DASHES, $start, 2) + [1 => ''];
        if (!str_starts_with($end, $label . self::DASHES) || str_contains($label, "\n")) {
            throw self::invalid("$name lacks its BEGIN or END line");
        }
        if ($surplusEnd !== null || preg_match(self::REMAINS, $end)) {
            throw self::invalid("$name is followed by a section that lacks its BEGIN line");
        }
        if (preg_match(self::OTHER_CERTIFICATE_LABEL, $label)) {
            throw self::invalid(
                "$name is not a plain CERTIFICATE; convert it with `openssl x509` or `openssl pkcs7 -print_certs`"
            );
        }
        if ($label !== 'CERTIFICATE') {
            return '';
        }
        $lines = chunk_split(self::base64($body, $name), 64, "\n");
        return "-----BEGIN CERTIFICATE-----\n$lines-----END CERTIFICATE-----\n";
    }

    private static function base64(#[SensitiveParameter] string $body, string $name): string
    {
        $body = str_replace([' ', "\t", "\f"], '', $body);
        if (!str_starts_with($body, "\n") || !str_ends_with($body, "\n")) {
            throw self::invalid("$name has lost its line breaks; BEGIN and END need lines of their own");
        }
        $base64 = str_replace("\n", '', $body);
        if (strlen($base64) % 4 !== 0 || !preg_match('~\A[A-Za-z0-9+/]++={0,2}\z~', $base64)) {
            throw self::invalid("$name has invalid Base64");
        }
        return $base64;
    }

    private static function invalid(string $reason): InvalidArgumentException
    {
        return new InvalidArgumentException("tlsCa: $reason");
    }
}
