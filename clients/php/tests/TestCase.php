<?php

declare(strict_types=1);

namespace Ticketing\Tests;

abstract class TestCase extends \PHPUnit\Framework\TestCase
{
    protected string $key;
    protected string $dir;
    /** The pipes stay open, so that the processes can go on writing. */
    private array $processes = [];

    protected function setUp(): void
    {
        $this->key = bin2hex(random_bytes(8));
        mkdir($this->dir = sys_get_temp_dir() . "/ticketing-php-$this->key");
        umask(0o077);
    }

    protected function tearDown(): void
    {
        \Ticketing\Client::releaseAll();
        foreach ($this->processes as [$process]) {
            proc_terminate($process, SIGKILL);
            proc_close($process);
        }
        exec('rm -rf ' . escapeshellarg($this->dir));
    }

    /** Starts a gateway, and returns its URL. */
    protected function gateway(string ...$flags): string
    {
        $binary = getenv('TEST_SERVER_BINARY') ?: $this->fail('run `make test-clients CLIENT=php`');
        $config = getenv('TEST_CLIENT_CONFIG');
        return $this->serve($binary, 'gateway', "--config=$config", '--listen=127.0.0.1:0', ...$flags);
    }

    /** Writes a certificate to the file `$name`, and its key to `$name.key`. Returns the certificate's path. */
    protected function issue(string $name, string $extensions, ?string $issuer = null): string
    {
        $path = "$this->dir/$name";
        file_put_contents("$path.cnf", "[req]\ndistinguished_name = dn\n[dn]\n[own]\n$extensions\n");
        $options = ['config' => "$path.cnf", 'x509_extensions' => 'own', 'digest_alg' => 'sha256'];
        $key = openssl_pkey_new(['private_key_type' => OPENSSL_KEYTYPE_EC, 'curve_name' => 'prime256v1']);
        openssl_pkey_export_to_file($key, "$path.key");
        $request = openssl_csr_new(['commonName' => $name], $key, $options);
        $signer = $issuer === null ? [null, $key] : ["file://$issuer", "file://$issuer.key"];
        $certificate = openssl_csr_sign($request, $signer[0], $signer[1], 1, $options, random_int(1, PHP_INT_MAX));
        openssl_x509_export_to_file($certificate, $path);
        return $path;
    }

    protected function serve(string ...$command): string
    {
        $line = (string) fgets($this->start(...$command));
        return preg_match('~https?://\S+~', $line, $url) ? $url[0] : $this->fail(file_get_contents("$this->dir/log"));
    }

    /** @return resource The process's output. */
    protected function start(string ...$command)
    {
        $files = [1 => ['pipe', 'w'], 2 => ['file', "$this->dir/log", 'a']];
        $this->processes[] = [proc_open($command, $files, $pipes, $this->dir), $pipes];
        return $pipes[1];
    }

    /** @return resource The output of PHP code that can use `$locks` and `$key`. */
    protected function startPhp(string $url, string $code)
    {
        $autoload = var_export(__DIR__ . '/../vendor/autoload.php', true);
        $prelude = "<?php require $autoload; \$locks = new Ticketing\\Client('$url'); \$key = '$this->key';";
        file_put_contents("$this->dir/script.php", $prelude . $code);
        return $this->start(PHP_BINARY, '-dmemory_limit=16M', '-ddisplay_errors=1', 'script.php');
    }

    protected function assertThrows(string $class, callable $call, string $words = ''): \Throwable
    {
        try {
            $call();
        } catch (\Throwable $error) {
            $this->assertSame($class, $error::class, $error->getMessage());
            $this->assertStringContainsString($words, $error->getMessage());
            return $error;
        }
        $this->fail("expected $class");
    }
}
