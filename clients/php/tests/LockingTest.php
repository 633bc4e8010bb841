<?php

declare(strict_types=1);

namespace Ticketing\Tests;

use Ticketing\Exception as E;
use Ticketing\Testing\Fake;
use Ticketing\{Client, Key, Ticket};

final class LockingTest extends TestCase
{
    public static function backends(): array
    {
        return ['gateway' => [false], 'fake' => [true]];
    }

    /** @dataProvider backends */
    public function testModesSetsAndLeases(bool $isFake): void
    {
        $locks = $this->client($isFake);
        [$event, $till] = [Key::shared("$this->key/e"), Key::permits("$this->key/t", 2)];
        $set = $locks->acquire([$till, $this->key, $event], lease: new \DateInterval('PT4M'));
        $this->assertSame([$this->key, $event->name, $till->name], $set->keys);
        $this->assertEqualsWithDelta(210, $set->timeLeft(), 30);
        $locks->acquire($event, lease: 250);
        $this->assertThrows(E\HeldException::class, fn () => $locks->acquire($event->name, lease: 5));
        $this->assertThrows(E\TimedOutException::class, fn () => $locks->acquire($this->key, lease: 5, wait: 0.05));

        $second = $locks->acquire($till, lease: 2);
        $third = $locks->acquire($till, lease: 250, wait: 255);
        $this->assertGreaterThan((int) $second->token, (int) $third->token);
        $this->assertSame([0.0, false], [$second->timeLeft(), $second->release()]);

        $this->assertThrows(E\InvalidArgumentException::class, fn () => $locks->release($this->key, $set->detach()));
        Client::releaseAll();
        $this->assertTrue($locks->release($set->keys, $set->token));
        $this->assertTrue($locks->acquire($set->keys, lease: 250)->release());
    }

    /** @dataProvider backends */
    public function testLastingDismissal(bool $isFake): void
    {
        $locks = $this->client($isFake);
        $buy = fn () => $locks->acquire($this->key, lease: 250, wait: 60, dismissible: true);
        $this->assertTrue($buy()->releaseAndDismiss('sold out', duration: 60));
        $this->assertThrows(E\DismissedException::class, $buy, 'sold out');
        $this->assertTrue($locks->acquire(Key::shared($this->key), lease: 250)->releaseAndReopen());
        $this->assertTrue($buy()->release());
    }

    /** @dataProvider backends */
    public function testScopeAndAHookThatThrows(bool $isFake): void
    {
        $this->iniSet('error_log', "$this->dir/errors");
        $locks = $this->client($isFake, function (object $event) use (&$outcomes) {
            $outcomes[] = $event->outcome ?? null;
            throw new \Error('broken hook');
        });
        $scope = fn (callable $work) => fn () => $locks->withLock($this->key, $work, lease: 250);
        $lose = fn (Ticket $ticket) => $locks->release($ticket->keys, $ticket->token);
        $this->assertSame(7, $scope(fn () => 7)());
        $this->assertThrows(E\HeldException::class, $scope($scope(fn () => 7)));
        $this->assertThrows(E\LockLostException::class, $scope($lose));
        $this->assertThrows(\Error::class, $scope(fn (Ticket $it) => $lose($it) && throw new \Error()));
        $this->assertThrows(E\LockLostException::class, $scope(fn (Ticket $it) => $lose($it) && $it->release()));
        $scope(fn (Ticket $it) => $it->detach())();
        $this->assertSame(
            'acquired released acquired held released acquired lost acquired lost acquired lost acquired detached',
            implode(' ', array_filter($outcomes)),
        );
        $this->assertStringContainsString('broken hook', file_get_contents("$this->dir/errors"));
    }

    /** @dataProvider backends */
    public function testScopeReportsALossHoweverTheTicketWasReleased(bool $isFake): void
    {
        $locks = $this->client($isFake);
        $invalid = fn (callable $call) => $this->assertThrows(E\InvalidArgumentException::class, $call);
        $releases = [
            fn (Ticket $ticket) => $ticket->release(),
            fn (Ticket $ticket) => $ticket->releaseAndDismiss('sold out'),
            fn (Ticket $ticket) => $ticket->releaseAndReopen(),
            fn (Ticket $ticket) => $invalid(fn () => $ticket->releaseAndDismiss('')),
        ];
        foreach ($releases as $release) {
            $locks->withLock($this->key, $release, lease: 250);
            $late = fn (Ticket $ticket) => $locks->release($ticket->keys, $ticket->token) && $release($ticket);
            $this->assertThrows(E\LockLostException::class, fn () => $locks->withLock($this->key, $late, lease: 250));
        }
    }

    public function testDetachAfterTheLeaseIsALoss(): void
    {
        $fake = new Fake();
        $work = fn (Ticket $ticket) => [$fake->advance(5), $ticket->detach()];
        $this->assertThrows(E\LockLostException::class, fn () => $fake->client()->withLock('k', $work, lease: 5));
    }

    public function testCommittedSaleOfTheReadmeSucceedsAlthoughItsLockWasLost(): void
    {
        $readme = file_get_contents(__DIR__ . '/../README.md');
        preg_match('/## Transactions.*?```php\n<\?php(.*?)```/s', $readme, $recipe);
        eval($recipe[1]);
        $fake = new Fake();
        $read = $this->createStub(\PDOStatement::class);
        $read->method('fetch')->willReturn(['buyer' => null], ['buyer' => 'ada'], false);
        $db = $this->createStub(\PDO::class);
        $db->method('prepare')->willReturn($read);
        $db->method('commit')->willReturnCallback(function () use ($fake): bool {
            $fake->lose('seat/A-12');
            return true;
        });
        $sell = fn () => \sell($fake->client(), $db, 'A-12', 'ada');
        $this->assertSame([true, false], [$sell(), $sell()]);
        $this->assertThrows(E\LockLostException::class, $sell, 'stale token');
    }

    public function testLeaseUnderASecondIsInvalid(): void
    {
        $acquire = fn () => (new Fake())->client()->acquire('k', lease: 0.999);
        $this->assertThrows(E\InvalidArgumentException::class, $acquire, 'must be 1 to 250 s');
    }

    public function testTokensRiseAcrossFakesAndProcesses(): void
    {
        $token = fn () => (int) (new Fake())->client()->acquire('k', lease: 1)->token;
        [$first, $second] = [$token(), $token()];
        $code = 'echo (new Ticketing\Testing\Fake())->client()->acquire("k", lease: 1)->token;';
        $this->assertGreaterThan($first, $second);
        $this->assertGreaterThan($second, (int) stream_get_contents($this->startPhp('http://unused', $code)));
    }

    public function testShortGrantIsReleased(): void
    {
        $locks = $this->client(false);
        $this->assertThrows(E\LeaseTooShortException::class, fn () => $locks->acquire($this->key, 250, minWork: 250));
        $this->assertTrue($locks->acquire($this->key, lease: 250)->release());
    }

    public function testSlowHookCountsAgainstMinWork(): void
    {
        $fake = new Fake();
        $locks = $fake->client(fn () => $fake->advance(2));
        $this->assertThrows(E\LeaseTooShortException::class, fn () => $locks->acquire('k', lease: 10, minWork: 9));
        $this->assertTrue($locks->acquire('k', lease: 10)->release());
    }

    public function testReleaseAllSparesARunningScope(): void
    {
        $locks = $this->client(true);
        $forgotten = $locks->acquire('forgotten', lease: 5);
        $locks->withLock('k', function () use ($locks) {
            Client::releaseAll();
            $this->assertTrue($locks->acquire('forgotten', lease: 5)->release());
            $this->assertThrows(E\HeldException::class, fn () => $locks->acquire('k', lease: 5));
        }, lease: 5);
        $this->assertFalse($forgotten->release());
    }

    public function testTicketCannotBeCloned(): void
    {
        $this->assertThrows(\Error::class, fn () => clone $this->client(true)->acquire('k', lease: 5), '__clone');
    }

    public function testDismissesAnotherProcess(): void
    {
        $url = $this->gateway();
        $this->startPhp($url, 'while (true) {
            $locks->acquire([$key, Ticketing\Key::shared("$key/e")], 250, 60)->releaseAndDismiss("sold out");
        }');
        $error = $this->assertThrows(E\DismissedException::class, function () use ($url) {
            for ($end = time() + 60; time() < $end;) {
                (new Client($url))->acquire($this->key, lease: 250, wait: 60, dismissible: true)->release();
            }
        });
        $this->assertSame([$this->key, 'sold out'], [$error->key, $error->reason]);
    }

    public function testFakeRecordsOnlyCurrentDismissals(): void
    {
        $fake = new Fake();
        $lost = $fake->client()->acquire(['1', '2'], lease: 5);
        $fake->lose('2');
        $this->assertFalse($lost->releaseAndDismiss('late'));
        $fake->client()->acquire(['1', Key::shared('2')], lease: 5)->releaseAndDismiss('sold out');
        $this->assertSame([['reason' => 'sold out', 'keys' => ['1'], 'duration' => 0.0]], $fake->dismissals());
    }

    public function testInvalidArguments(): void
    {
        $locks = $this->client(true);
        $rejects = fn (callable $call) => $this->assertThrows(E\InvalidArgumentException::class, $call);
        $long = str_repeat('é', 64) . 'k';
        foreach (['', 'a b', "a\n", "\xff", $long, [], [7], ['a', 'a'], range('a', 'q'), ['a' => 'shared']] as $keys) {
            $rejects(fn () => $locks->acquire($keys, lease: 1));
        }
        foreach ([[0], [251], [NAN], [1, -1], [1, 256], [1, 0, 2], [new \DateInterval('P1D')]] as $durations) {
            $rejects(fn () => $locks->acquire('k', ...$durations));
        }
        foreach ([[''], ["a\n"], [str_repeat('r', 65)], ['r', null, 61], ['r', 'other'], ['r', []]] as $dismissal) {
            $ticket = $locks->acquire(['k', Key::shared('e')], lease: 1);
            $rejects(fn () => $ticket->releaseAndDismiss(...$dismissal));
        }
        foreach ([0, -1, '1e3', '18446744073709551616'] as $token) {
            $rejects(fn () => $locks->release('k', $token));
        }
        foreach ([[], [7], '127.0.0.1:8225', 'file:///a', 'http://a:99999', 'http://user:password@a'] as $connect) {
            $rejects(fn () => new Client($connect));
        }
        $rejects(fn () => Key::permits('k', 0));
        $rejects(fn () => Key::permits('k', 65_536));
        $rejects(fn () => $locks->withLock('k', fn () => (fn () => yield)(), lease: 1));
        $rejects(fn () => new Client(token: "a\r\nHeader: b"));
        $rejects(fn () => new Client(tlsCa: __FILE__));
    }

    private function client(bool $isFake, ?callable $onEvent = null): Client
    {
        return $isFake ? (new Fake())->client($onEvent) : new Client($this->gateway(), onEvent: $onEvent);
    }
}
