<?php

declare(strict_types=1);

namespace Ticketing\Tests;

/**
 * Installs the package into an empty project, and runs the README there with other ports.
 *
 * @group package
 */
final class ReadmeTest extends TestCase
{
    public function testExamples(): void
    {
        $statsd = stream_socket_server('udp://127.0.0.1:0', flags: STREAM_SERVER_BIND);
        $readme = strtr(file_get_contents(__DIR__ . '/../README.md'), [
            'http://127.0.0.1:8225' => $this->gateway(),
            '127.0.0.1:9125' => stream_socket_get_name($statsd, false),
        ]);
        preg_match_all('/^```\w+\n(.*?)^```/ms', $readme, $blocks);
        // The recipe for transactions needs PostgreSQL, so the shop-php suite runs it.
        [$install, $example, , $test, $metrics] = $blocks[1];

        $root = escapeshellarg(dirname(__DIR__, 3));
        $install = "TICKETING_DIST=\$PWD/dist; make -C $root dist ONLY=php DIST=\"\$TICKETING_DIST\"; $install";
        $this->runWith('composer.json', '{"repositories": {"packagist.org": false}}', $install);
        $this->assertStringContainsString('selling A-12', $this->runWith('example.php', $example, 'php example.php'));
        $phpunit = 'phpunit --bootstrap vendor/autoload.php CheckoutTest.php';
        $this->assertStringContainsString('OK (2 tests', $this->runWith('CheckoutTest.php', $test, $phpunit));
        $metrics .= "\$locks->acquire('$this->key', 250);";
        $this->runWith('metrics.php', $metrics, 'php -dauto_prepend_file=vendor/autoload.php metrics.php');
        foreach (['connects:1|c', 'wait:%f|ms|#outcome:acquired', 'hold:%f|ms|#outcome:released'] as $sample) {
            $this->assertStringMatchesFormat("lock_$sample", fread($statsd, 512));
        }
    }

    private function runWith(string $file, string $content, string $commands): string
    {
        file_put_contents("$this->dir/$file", $content);
        $dir = escapeshellarg($this->dir);
        exec("set -e; exec 2>&1; cd $dir; $commands", $lines, $status);
        $this->assertSame(0, $status, $output = implode("\n", $lines));
        return $output;
    }
}
