<?php

declare(strict_types=1);

namespace Ticketing\Internal;

/** @internal Undoes an acquire that a signal handler interrupts, by throwing or by calling `exit`. */
final class Cleanup
{
    public ?\Closure $action = null;
    private readonly int|false $pid;

    public function __construct()
    {
        $this->pid = getmypid();
    }

    /** A forked child leaves the acquire to its parent. */
    public function run(): void
    {
        [$action, $this->action] = [$this->action, null];
        if ($action !== null && $this->pid === getmypid()) {
            $action();
        }
    }
}
