<?php

declare(strict_types=1);

namespace Ticketing\Internal;

use SensitiveParameter;
use Ticketing\Exception\InvalidArgumentException;

/** @internal Reads the files that configure a client. Errors omit the path, because it may be the token itself. */
final class File
{
    private const MAX_MIB = 4;
    private const MAX_BYTES = self::MAX_MIB << 20;

    /** The file may be a named pipe. */
    public static function read(string $setting, #[SensitiveParameter] string $path): string
    {
        // PHP's warnings quote the path, and the application's error handler may ignore `@`.
        set_error_handler(fn () => true, E_WARNING | E_NOTICE);
        try {
            $file = self::open($setting, $path);
            stream_set_read_buffer($file, 0);
            $content = (string) stream_get_contents($file, self::MAX_BYTES + 1);
        } finally {
            restore_error_handler();
        }
        if (strlen($content) > self::MAX_BYTES) {
            throw new InvalidArgumentException("$setting is larger than the limit of " . self::MAX_MIB . ' MiB');
        }
        return $content;
    }

    /** @return resource */
    private static function open(string $setting, #[SensitiveParameter] string $path)
    {
        return match (true) {
            // fopen() would download a URL.
            !stream_is_local($path),
            !file_exists($path) => throw new InvalidArgumentException("$setting: no such file"),
            is_dir($path) => throw new InvalidArgumentException("$setting is a directory, not a file"),
            default => fopen($path, 'rb') ?: throw new InvalidArgumentException("$setting is not a readable file"),
        };
    }
}
