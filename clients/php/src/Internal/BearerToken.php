<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use SensitiveParameter;
use Ticketing\Exception\InvalidArgumentException;

/** @internal Reads the gateways' bearer token from a file's content or a value in code. */
final class BearerToken
{
    private const MIN_BYTES = 16;
    /** The characters that editors, shells and web pages leave around a token. */
    private const BLANKS = '[ \t\r\n\f\x{a0}\x{200b}\x{feff}]*+';

    /** Returns the token that the gateway derives from the same bytes. It must fit in an HTTP header. */
    public static function parse(#[SensitiveParameter] string $content): string
    {
        if (in_array(substr($content, 0, 2), ["\xff\xfe", "\xfe\xff"], true) && str_contains($content, "\0")) {
            throw new InvalidArgumentException('the token is UTF-16; save it as UTF-8');
        }
        if (!preg_match('/\A' . self::BLANKS . '([!-~]*+)' . self::BLANKS . '\z/u', $content, $match)) {
            throw new InvalidArgumentException('the token must be one line of printable ASCII without spaces');
        }
        if (strlen($match[1]) < self::MIN_BYTES) {
            throw new InvalidArgumentException('the token needs at least ' . self::MIN_BYTES . ' bytes');
        }
        return $match[1];
    }
}
