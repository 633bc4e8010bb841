<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal Queues events until their call has ended, so that a slow hook cannot use up its retries. */
final class Hook
{
    /** @var list<object> */
    private array $events = [];
    private readonly ?\Closure $onEvent;

    public function __construct(?callable $onEvent)
    {
        $this->onEvent = $onEvent === null ? null : $onEvent(...);
    }

    public function queue(object $event): void
    {
        $this->events[] = $event;
    }

    public function flush(object ...$events): void
    {
        array_push($this->events, ...$events);
        while ($event = array_shift($this->events)) {
            try {
                $this->onEvent?->__invoke($event);
            } catch (\Throwable $error) {
                error_log('ticketing: onEvent threw ' . $error::class . ": {$error->getMessage()}");
            }
        }
    }
}
