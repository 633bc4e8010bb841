<?php

declare(strict_types=1);

namespace Ticketing\Tests;

use Ticketing\Client;

final class RequestEndTest extends TestCase
{
    public static function endings(): iterable
    {
        $endings = [
            'bye' => 'exit("bye");',
            'Uncaught' => 'throw new Error();',
            'Cannot redeclare' => 'eval("function strlen() {}");',
            'Allowed memory' => 'for ($i = 0;; $i++) { $GLOBALS["a"][$i % 999][] = str_repeat("x", $i % 300); }',
            'memory size' => 'function recurse() { recurse(); } recurse();',
        ];
        foreach ($endings as $output => $code) {
            yield $output => ['', $code, $output];
            yield "$output, and a handler exits" => ['register_shutdown_function(fn () => exit(1));', $code, $output];
        }
        yield 'time limit' => ['', 'set_time_limit(1); while (true);', 'Maximum execution time'];
        $check = 'fn () => var_dump($t->timeLeft() > 0)';
        yield 'held for handlers' => ['', "register_shutdown_function($check); exit;", 'true'];
        yield 'held for destructors' => ['', '$GLOBALS["a"] = $GLOBALS["b"] = new class ($t) {
            public function __construct(private $t) {}
            public function __destruct() { var_dump($this->t->timeLeft() > 0); }
        }; exit;', 'true'];
        yield 'held for the session' => ['', '$ok = fn () => true;
            $write = fn () => (bool) file_put_contents("php://stdout", json_encode($t->timeLeft() > 0));
            session_set_save_handler($ok, $ok, fn () => "", $write, $ok, $ok);
            session_start();
            exit;', 'true'];
        yield 'fork' => ['', 'pcntl_fork() || exit; pcntl_wait($status); var_dump($t->release());', 'true'];
    }

    /** @dataProvider endings */
    public function testScopeReleases(string $before, string $ending, string $output): void
    {
        $url = $this->gateway();
        $script = $this->startPhp($url, "$before \$locks->withLock(\$key, function (\$t) { $ending }, lease: 250);");
        $this->assertStringContainsString($output, stream_get_contents($script));
        $this->assertTrue((new Client($url))->acquire($this->key, lease: 250)->release());
    }

    public function testUnreleasedTicketKeepsItsLockUnlessTheScriptReleasesAll(): void
    {
        $url = $this->gateway();
        $acquire = 'echo $locks->acquire($key, lease: 250)->token;';
        $releaseAll = 'register_shutdown_function(Ticketing\Client::releaseAll(...));';
        foreach ([$acquire => true, "$releaseAll $acquire exit;" => false] as $code => $isHeld) {
            $token = stream_get_contents($this->startPhp($url, $code));
            $this->assertSame($isHeld, (new Client($url))->release($this->key, $token));
        }
    }

    public static function interruptions(): iterable
    {
        // The script holds the key itself, so only the handler can end the wait.
        $grant = '$holder->release(); usleep(300_000);';
        foreach (['exit' => 'exit("ended");', 'throw' => 'throw new Error("ended");'] as $name => $ending) {
            yield "$name while waiting" => [$ending];
            yield "$name with an unread grant" => ["$grant $ending"];
        }
        yield 'return' => ["$grant echo 'ended';"];
    }

    /** @dataProvider interruptions */
    public function testSignalHandlerRunsDuringAWait(string $handler): void
    {
        $url = $this->gateway();
        $script = $this->startPhp($url, '$locks->withLock($key, function ($holder) use ($locks, $key) {
            pcntl_async_signals(true);
            pcntl_signal(SIGTERM, function () use ($holder) {' . $handler . '});
            $killer = popen("sleep 0.3; kill " . getmypid(), "r");
            $locks->acquire($key, lease: 250, wait: 255)->release();
        }, lease: 250);');
        [$readable, $none] = [[$script], null];
        $this->assertSame(1, stream_select($readable, $none, $none, 30), 'the handler did not run');
        $this->assertStringContainsString('ended', stream_get_contents($script));
        $this->assertTrue((new Client($url))->acquire($this->key, lease: 250, wait: 30)->release());
    }
}
