"""Thousands of calls on one client, in virtual time or by counting."""

import asyncio
import gc
import importlib.util
import struct
import threading
import weakref
from collections import Counter
from itertools import pairwise
from queue import SimpleQueue

import pytest
from services import poll

from ticketing_client import (
    AsyncClient,
    Config,
    HeldError,
    IndeterminateError,
    QueuePosition,
    TimedOutError,
    _driver,
    _threads,
)
from ticketing_client import _limits as limits
from ticketing_client._arguments import Keys
from ticketing_client._backend import receive
from ticketing_client._calls import POSITION, Acquire, Call, Release
from ticketing_client._core import Core
from ticketing_client._heap import Heap
from ticketing_client._loop import run_async
from ticketing_client._mailbox import Mailbox
from ticketing_client._runtime import now, sleep
from ticketing_client._wire import NO_LEADER, PING, frame

KEYS = Keys("key")
WAIT_S = 60
DEADLINE = WAIT_S + limits.REPLY_GRACE_S


class Crowd:
    """A connected core with `count` sent acquires. `woken` lists those that got `POSITION`."""

    def __init__(self, count):
        self.core = Core(Config("localhost:1", resume=True), b"", print)
        self.link = self.core.router.links[0]
        self.woken = []
        self.connect()
        self.calls = [self.acquire() for _ in range(count)]
        while self.core.transmit():
            self.link.output.clear()
        self.link.output.clear()
        self._request_ids = {request.call: id for id, request in self.link.requests.items()}

    def connect(self):
        self.core.connected(self.link, 255)
        self.core.received(self.link, frame(b"h", struct.pack(">BQB", 2, 1, 255)))

    def reply(self, call, opcode, fields=b"", has_backlog=False):
        body = struct.pack(">Q", self._request_ids[call]) + fields
        self.core.received(self.link, frame(opcode, body), has_backlog)

    def send_position(self, call, ahead, has_backlog=False):
        self.reply(call, b"q", struct.pack(">16sII", b"sequence", ahead, 0), has_backlog)

    def run_timers(self, time):
        """The server is not silent."""
        self.core.now = time
        self.core.received(self.link, frame(b"p", b""))
        self.core.handle_timeout()

    def run_callbacks(self, until, cost_s, is_busy=False):
        """Act as an event loop, and yield the start time and the call of each callback."""
        pacer, time = self.core.pacer, self.core.now
        while (time := max(time, pacer.next_timeout())) < until:
            if is_busy:
                self.core.now = time
                self.core.abandon(self.acquire())
            pacer.wake_slice(time)
            while self.woken:
                call = self.woken.pop(0)
                if not pacer.begin(call, time):
                    pacer.defer(call)
                    continue
                call.take_position()
                self.core.now = time
                yield time, call
                time += cost_s
                pacer.end(call, time, cost_s)

    def acquire(self):
        call = Acquire(KEYS, self.core.now, lease=1, wait=WAIT_S, min_work=0, dismissible=False)
        call.reports_position = True
        call.listeners.append(lambda event: event is POSITION and self.woken.append(call))
        self.core.acquire(call)
        return call


def test_a_newer_position_replaces_an_undelivered_one():
    crowd = Crowd(1)
    [call] = crowd.calls
    for ahead in (3, 2, 1):
        crowd.send_position(call, ahead)
    crowd.core.pacer.wake_slice(0)
    assert crowd.woken == [call]
    assert call.take_position() == QueuePosition(1, 0)
    assert call.take_position() is None


def test_the_front_of_a_queue_alternates_with_the_back():
    crowd = Crowd(100)
    for call in crowd.calls:
        crowd.send_position(call, limits.FRONT_WAITERS)
    for call in crowd.calls[-2:]:
        crowd.send_position(call, limits.FRONT_WAITERS - 1)
    crowd.core.pacer.wake_slice(0)
    assert [crowd.calls.index(call) for call in crowd.woken[:6]] == [98, 0, 99, 1, 2, 3]


def test_grants_overtake_positions_and_end_them():
    crowd = Crowd(100)
    for call in crowd.calls:
        crowd.send_position(call, 1)
    crowd.core.pacer.wake_slice(0)
    assert crowd.woken == crowd.calls[: limits.POSITION_SLICE_MAX]
    for call in crowd.calls:
        crowd.reply(call, b"a", struct.pack(">QI", 7, 0))
        assert call.release and call.take_position() is None
    assert crowd.core.pacer.next_timeout() == limits.NEVER


def test_positions_do_not_pile_up_in_a_blocked_loop():
    crowd = Crowd(1_000)
    for call in crowd.calls:
        crowd.send_position(call, 1)
    while (time := max(0, crowd.core.pacer.next_timeout())) < limits.POSITION_NOTICE_S:
        crowd.core.pacer.wake_slice(time)
    assert len(crowd.woken) == limits.POSITION_SLICE_MAX


def test_a_slice_that_was_slow_to_wake_delays_the_next():
    crowd = Crowd(100)
    for call in crowd.calls:
        crowd.send_position(call, 1)
    pacer = crowd.core.pacer
    pacer.wake_slice(0)
    assert pacer.begin(crowd.woken[0], 0.08)
    assert pacer.next_timeout() == 0.08 / limits.CALLBACK_SHARE_IDLE


@pytest.mark.parametrize("cost_s", [0.005, 0.05])
@pytest.mark.parametrize("is_busy", [False, True])
def test_slow_callbacks_take_turns_and_only_their_share_of_the_time(cost_s, is_busy):
    crowd, starts, served = Crowd(100), [], []
    for call in crowd.calls:
        crowd.send_position(call, 1)
    duration_s = 1_200 * cost_s
    for time, call in crowd.run_callbacks(duration_s, cost_s, is_busy):
        starts.append(time)
        served.append(call)
        crowd.send_position(call, 1)
    assert served[:200] == 2 * crowd.calls
    share = limits.CALLBACK_SHARE_BUSY if is_busy else limits.CALLBACK_SHARE_IDLE
    assert len(served) * cost_s <= 1.01 * share * duration_s
    assert min(later - earlier for earlier, later in pairwise(starts[1:])) > 1.5 * cost_s


def test_threads_overlap_only_callbacks_that_use_little_cpu():
    def begin(time):
        return [pacer.begin(call, time) for call in (first, second)]

    crowd = Crowd(2)
    pacer, (first, second) = crowd.core.pacer, crowd.calls
    assert begin(0) == [True, False]
    pacer.end(first, 0, cost_s=0)
    for _ in range(10):
        pacer.begin(first, 0)
        pacer.end(first, 0, cost_s=0)
    assert begin(0) == [True, True]
    pacer.end(first, 0.1, cost_s=0)
    pacer.end(second, 0.1, cost_s=0.05)
    assert begin(2) == [True, False]
    assert pacer.begin(second, 2 + limits.CALLBACK_PAUSE_MAX_S), "a blocked one stops the others"


@pytest.mark.parametrize(
    "duration_s, sizes",
    [
        (lambda size: 0.2, [8, 16, 32, 64, 128, 128]),
        (lambda size: 0.01 * size, [8, 16, 8, 16]),
        (lambda size: 0.6, [8, 8]),
    ],
    ids=["overlapping", "under a mutex", "slow"],
)
def test_callbacks_that_block_threads_run_in_bursts_with_pauses(duration_s, sizes):
    crowd, time = Crowd(200), 0
    pacer = crowd.core.pacer
    for _ in range(10):
        pacer.begin(crowd.calls[0], time)
        pacer.end(crowd.calls[0], time, cost_s=0)
    for size in sizes:
        running = [call for call in crowd.calls if pacer.begin(call, time)]
        assert len(running) == size
        for call in running:
            pacer.end(call, time + duration_s(size), cost_s=0)
        assert not pacer.begin(running[0], time + 1.99 * duration_s(size))
        time += 2.01 * duration_s(size)


def test_a_reply_in_a_backlog_beats_the_deadline():
    crowd = Crowd(2)
    answered, unanswered = crowd.calls
    for delay_s in range(3):
        crowd.core.now = DEADLINE + delay_s
        crowd.send_position(answered, 1, has_backlog=True)
        crowd.run_timers(DEADLINE + delay_s)
    crowd.reply(answered, b"T")
    assert isinstance(answered.error, TimedOutError) and not unanswered.has_ended()
    crowd.run_timers(crowd.core.now + limits.CATCH_UP_S)
    assert isinstance(unanswered.error, IndeterminateError)


def test_an_endless_backlog_postpones_a_deadline_only_so_long():
    crowd = Crowd(1)
    [call] = crowd.calls
    time = WAIT_S
    while not call.has_ended():
        crowd.core.now = time = time + 0.05
        crowd.send_position(call, 1, has_backlog=True)
        crowd.run_timers(time)
    assert time == pytest.approx(DEADLINE + limits.LAG_MAX_S, abs=0.1)


def test_a_backlog_does_not_postpone_a_retry():
    crowd = Crowd(1)
    crowd.reply(crowd.calls[0], b"E", bytes([NO_LEADER]), has_backlog=True)
    crowd.run_timers(limits.RETRY_MIN_S)
    crowd.core.transmit()
    assert crowd.calls[0].attempt == 2


def test_a_late_write_extends_only_the_deadlines_of_its_requests():
    crowd = Crowd(1)
    crowd.core.now = 1
    late = crowd.acquire()
    crowd.core.transmit()
    crowd.core.written(crowd.link, time=3)
    crowd.run_timers(DEADLINE + 2)
    assert crowd.calls[0].has_ended() and not late.has_ended()
    crowd.run_timers(DEADLINE + 3)
    assert isinstance(late.error, IndeterminateError)


def test_a_caller_outwaits_the_longest_postponement():
    _, wait_until = next(receive(Mailbox(), DEADLINE))
    assert wait_until >= DEADLINE + limits.LAG_MAX_S


def test_resumes_leave_in_order_and_in_chunks_that_releases_and_pings_overtake():
    crowd = Crowd(6_000)
    crowd.core.disconnected(crowd.link, ConnectionError())
    crowd.connect()
    assert crowd.core.transmit()
    attempts = [call.attempt for call in crowd.calls]
    assert attempts == sorted(attempts, reverse=True) and set(attempts) == {1, 2}
    crowd.link.output.clear()
    crowd.core.release(Release(KEYS, 7))
    crowd.run_timers(limits.PING_INTERVAL_S)
    crowd.core.transmit()
    assert crowd.link.output.startswith(PING + b"R")


def test_a_resume_that_is_too_late_is_canceled_at_once():
    crowd = Crowd(1)
    crowd.core.disconnected(crowd.link, ConnectionError())
    crowd.core.now = WAIT_S
    crowd.connect()
    crowd.core.transmit()
    assert crowd.link.output.startswith(b"c")


def test_a_timer_looks_only_at_its_own_call(monkeypatch):
    crowd, checks = Crowd(0), Counter()
    for number in range(1, 101):
        crowd.core.now = number / 10
        crowd.acquire()
    timeout = Call.timeout
    monkeypatch.setattr(Call, "timeout", lambda call: checks.update([call]) or timeout(call))
    for number in range(1, 102):
        crowd.run_timers(WAIT_S + number / 10)
    assert len(checks) == 100 and all(call.has_ended() for call in checks)
    assert max(checks.values()) <= 2


def test_a_heap_forgets_discarded_calls():
    heap = Heap()
    heap.push(0, 5)
    for call_id in range(1, 10_000):
        heap.push(call_id, 6)
        heap.discard(call_id)
    heap.push(1, 9)
    heap.push(1, 4)
    assert len(heap._entries) < 1_000
    assert [heap.pop(), heap.pop(), heap.lowest_rank()] == [1, 0, limits.NEVER]


def test_tasks_share_wakeups_and_timers():
    def wait(mailbox, deadline):
        return (yield mailbox, deadline)

    def fill():
        for number, mailbox in enumerate(mailboxes):
            mailbox.put(number)

    async def scenario():
        loop, deadline = asyncio.get_running_loop(), now() + WAIT_S
        for name in ("call_at", "call_soon_threadsafe"):
            setattr(loop, name, counted(name, getattr(loop, name)))
        results = asyncio.gather(*(run_async(wait(mailbox, deadline)) for mailbox in mailboxes))
        await asyncio.sleep(0)
        filler = threading.Thread(target=fill)
        filler.start()
        filler.join()
        assert await results == list(range(len(mailboxes)))
        assert calls == {"call_at": 1, "call_soon_threadsafe": 1}

    def counted(name, function):
        return lambda *args, **kwargs: calls.update([name]) or function(*args, **kwargs)

    mailboxes, calls = [Mailbox() for _ in range(1_000)], Counter()
    asyncio.run(scenario())


def test_threads_wake_a_few_at_a_time():
    # The module's own state belongs to the threads of other tests.
    threads = importlib.util.module_from_spec(_threads.__spec__)
    _threads.__spec__.loader.exec_module(threads)
    signals = {number: SimpleQueue() for number in range(100)}
    threads._parked.update(signals)
    for thread in signals:
        threads.unpark(thread)
    for ran, thread in enumerate(signals):
        woken = sum(signal.qsize() for signal in signals.values())
        assert woken == min(ran + limits.WAKING_THREADS_MAX, len(signals))
        threads.park(thread, is_ready=lambda: True, timeout=0)


def test_commands_are_gathered_while_many_threads_wake(client, key, monkeypatch):
    monkeypatch.setattr(_driver, "are_many_waking", lambda: True)
    client.acquire(key, lease=30, wait=60).release()
    wakeups = []
    monkeypatch.setattr(client._backend, "_wake", lambda: wakeups.append(None))
    assert client.acquire(key, lease=30, wait=60).release()
    assert not wakeups


def test_a_refused_call_is_freed_without_the_garbage_collector(client, key):
    def refused():
        with pytest.raises(HeldError) as caught:
            client.acquire(key, lease=30)
        error = weakref.ref(caught.value)
        del caught
        return error

    gc.disable()
    try:
        with client.acquire(key, lease=250):
            error = refused()
        assert error() is None
    finally:
        gc.enable()


def test_a_grant_does_not_wait_for_the_callbacks_of_other_tasks(config, client, key):
    def on_queued(_):
        """The first one blocks the loop until the grant has arrived."""
        callbacks.append(None)
        if len(callbacks) == 1:
            holder.release()
            poll(lambda: aclient._backend._core._unclaimed or None)
        sleep(2 * limits.CALLBACK_CREDIT_S)

    async def scenario():
        async with aclient:
            await aclient.ready(60)
            first = aclient.acquire(key, lease=250, wait=60)
            others = [
                aclient.acquire(key, lease=250, wait=60, on_queued=on_queued) for _ in range(200)
            ]
            tasks = list(map(asyncio.create_task, [first, *others]))
            async with await tasks[0]:
                assert len(callbacks) <= 3
                for task in tasks:
                    task.cancel()

    aclient, callbacks = AsyncClient(config), []
    holder = client.acquire(key, lease=250)
    asyncio.run(scenario())
