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
        $path = __DIR__ . '/../README.md';
        $readme = str_replace('127.0.0.1:5225', getenv('TEST_SERVER_ADDRESS'), file_get_contents($path));
        $this->assertSame(1, preg_match('/`ticketing (gateway .*?)`/', $readme, $command));
        $gateway = $this->serve(getenv('TEST_SERVER_BINARY'), ...explode(' ', "$command[1] --listen 127.0.0.1:0"));
        $readme = strtr($readme, [
            'http://127.0.0.1:8225' => $gateway,
            '127.0.0.1:9125' => stream_socket_get_name($statsd, false),
        ]);
        preg_match_all('/^```php\n(.*?)^```/ms', $readme, $blocks);
        // LockingTest and the shop-php suite run the recipe for transactions.
        [$example, , $test, $metrics] = $blocks[1];

        $script = escapeshellarg(dirname(__DIR__, 2) . '/conformance/install-readme.sh');
        $install = "$script " . escapeshellarg($path) . ' php example.php';
        $this->runWith('composer.json', '{"repositories": {"packagist.org": false}}', $install);
        $this->assertStringContainsString('selling A-12', $this->runWith('example.php', $example, 'php example.php'));
        $phpunit = 'phpunit --bootstrap vendor/autoload.php CheckoutTest.php';
        $this->assertStringContainsString('OK (2 tests', $this->runWith('CheckoutTest.php', $test, $phpunit));
        $metrics .= "\$locks->withLock('$this->key', fn () => exit, 250);";
        $this->runWith('metrics.php', $metrics, 'php -dauto_prepend_file=vendor/autoload.php metrics.php');
        foreach (['connects:1|c', 'wait:%f|ms|#outcome:acquired', 'hold:%f|ms|#outcome:released'] as $sample) {
            $this->assertStringMatchesFormat("lock_$sample", fread($statsd, 512));
        }
    }

    private function runWith(string $file, string $content, string $commands): string
    {
        $project = getenv('TEST_PROJECT');
        file_put_contents("$project/$file", $content);
        $dir = escapeshellarg($project);
        exec("set -e; exec 2>&1; cd $dir; $commands", $lines, $status);
        $this->assertSame(0, $status, $output = implode("\n", $lines));
        return $output;
    }
}
