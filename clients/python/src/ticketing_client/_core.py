"""The client's decisions, without sockets, clocks or threads.

This implements the tables in `clients/rust/src/sans_io/states.md`.
"""

import itertools
import logging
from typing import Any

from . import _limits as limits
from . import _wire as wire
from ._calls import ENDED, NEW, PAUSED, READY, SENT, Acquire, Call, Cancel, Listener, Release, Stage
from ._config import Config
from ._errors import (
    ClosedError,
    DismissedError,
    HeldError,
    IndeterminateError,
    InvalidArgumentError,
    OverloadedError,
    ProtocolError,
    TicketingError,
    TimedOutError,
    UnavailableError,
    UnconfirmedReleaseError,
)
from ._events import Connected, Disconnected, Hook, log
from ._heap import Heap
from ._limits import NEVER
from ._link import CONNECTING, DOWN, NEGOTIATING, UP, Link, Request
from ._positions import Pacer
from ._router import Router
from ._timers import Timers
from ._wire import Reply

_NO_REPLY = "timed out waiting for the server's reply"
_CLOSED = "the client is closed"
_FULL = "too many pending acquires; lower the concurrency or use more clients"
_LEADER_CHANGED = "the leader changed before the reply"
_RELEASES_IN_FLIGHT_MAX = limits.IN_FLIGHT_MAX + limits.IN_FLIGHT_RELEASE_RESERVE
# The frames that answer no request.
_LINK_FRAMES = (Reply.PONG, Reply.HELLO, Reply.LEADER, Reply.LEADER_V3, Reply.TOPOLOGY)
_QUEUED = Reply.QUEUED
_ACQUIRED = Reply.ACQUIRED
_CONFIRMATIONS = (Reply.RELEASED, Reply.SET_RELEASED, Reply.CANCELLED)


class Core:
    """The state machine of one client. The driver sets `now` before each input."""

    def __init__(self, config: Config, hello: bytes, report: Hook) -> None:
        self.now = 0.0
        self.router = Router(config)
        self.pacer = Pacer()
        self.is_closed = self.is_stopped = False
        self._config = config
        self._cluster_domain = config.identity and f"cluster:{config.identity}"
        self._hello = hello
        self._report = report
        self._ids = itertools.count(1)
        self._calls: dict[int, Call] = {}
        self._acquires = 0
        # Ranked by id, so that the oldest call is sent first.
        self._ready_acquires = Heap()
        self._ready_releases = Heap()
        self._timers = Timers(self._calls)
        # Paused calls await no reply, so a backlog does not postpone these.
        self._pauses = Timers(self._calls)
        # Accepted grants that their callers have not taken yet.
        self._unclaimed: dict[int, Acquire] = {}
        # Counts leader notices, to recognize a redirect that is older than the last one.
        self._notices = 0
        self._stop_at = NEVER

    # Inputs from callers

    def acquire(self, call: Acquire) -> None:
        if self.is_closed or self.router.is_refused():
            self._give_up(call, _NO_REPLY)
        elif self._acquires >= limits.ACQUIRES_MAX:
            self._end(call, UnavailableError(_FULL))
        else:
            self._acquires += 1
            self._start(call)

    def claim(self, call: Acquire) -> bool:
        """Take ownership of a grant. This is atomic, so any thread may call it."""
        return self._unclaimed.pop(call.id, None) is not None

    def abandon(self, call: Acquire) -> None:
        """Cancel an acquire, or release its grant. Repeating this is harmless."""
        if call.release:
            self.claim(call)
            self.release(call.release)
        elif call.stage is not ENDED:
            self._fail_acquire(call, None)

    def release(self, call: Release, listener: Listener | None = None) -> None:
        if call.stage is NEW:
            call.send_by = call.reply_by = self.now + limits.RELEASE_TIMEOUT_S
            self._start_release(call)
        if listener and call.stage is ENDED:
            listener(None)
        elif listener:
            call.listeners.append(listener)

    def close(self) -> None:
        """Fail all acquires, and stop once the releases and Cancels have ended."""
        self.is_closed = True
        self._stop_at = min(self._stop_at, self.now + limits.RELEASE_TIMEOUT_S)
        for call in self._unclaimed.copy().values():
            if self.claim(call):
                self.abandon(call)
        self._give_up_acquires("the client was closed before the reply")

    def stop(self) -> None:
        self.close()
        self.is_stopped = True
        for call in list(self._calls.values()):
            self._give_up(call, _CLOSED)
        for link in self.router.links:
            if link.state is UP:
                self._report(Disconnected(link.address, _CLOSED))

    # Inputs from the driver

    def connected(self, link: Link, slot: int) -> None:
        link.state, link.slot = NEGOTIATING, slot
        link.is_refused = False
        link.silent_since = self.now
        link.output += self._hello

    def disconnected(self, link: Link, error: BaseException) -> None:
        if link.state is DOWN:
            return
        was_up, previous = link.state is UP, link.cause
        link.go_down(self.now, error)
        if was_up or link.cause != previous:
            log(logging.INFO if link.is_drained() else logging.WARNING, link.problem)
            self._report(Disconnected(link.address, link.cause))
        if was_up and not self.router.route():
            self.router.on_all_down()
        self.router.discover(self.now)
        if self.router.is_refused():
            self._give_up_acquires(_NO_REPLY)
        if not was_up:
            return
        for call in [call for call in self._calls.values() if call.link is link]:
            self._lose_attempt(call, f"the connection was lost before the reply ({link.problem})")

    def received(self, link: Link, data: bytes, has_backlog: bool = False) -> None:
        """Handle bytes from a link. `has_backlog` means that more may be waiting."""
        link.silent_since, link.is_probed = self.now, False
        if has_backlog:
            self._timers.postpone(self.now)
        try:
            for reply, fields in link.decoder.feed(data):
                if reply is _QUEUED:
                    self._on_queued(link, *fields)
                elif reply in _LINK_FRAMES:
                    self._on_link_frame(link, reply, fields)
                else:
                    self._on_reply(link, reply, *fields)
        except ProtocolError as error:
            self.disconnected(link, error)

    def transmit(self) -> bool:
        """Encode ready calls into the links' output, and return whether some did not fit.

        Cancels and releases go first, because other calls wait for them.
        """
        is_full = False
        for link in self.router.links:
            if link.cancels:
                is_full |= self._send_ready(link.cancels, link, _RELEASES_IN_FLIGHT_MAX)
        if (self._ready_releases or self._ready_acquires) and (route := self.router.route()):
            self._send_ready(self._ready_releases, route, _RELEASES_IN_FLIGHT_MAX)
            is_full |= self._send_ready(self._ready_acquires, route, limits.IN_FLIGHT_MAX)
            # A resume that was too late to send has started a Cancel.
            is_full |= self._send_ready(self._ready_releases, route, _RELEASES_IN_FLIGHT_MAX)
        return is_full

    def written(self, link: Link, time: float) -> None:
        """Note when the output of `transmit` left. The server counts a wait from its arrival."""
        if (delay := time - self.now) < limits.WRITE_DELAY_MIN_S:
            return
        for request in reversed(link.requests.values()):
            if request.sent_at != self.now:
                break
            request.call.reply_by += delay

    def next_timeout(self) -> float:
        if self.is_closed and not self._calls:
            return self.now
        links = map(self._link_timeout, self.router.links)
        return min(self._timers.next_timeout(), self._pauses.next_timeout(), self._stop_at, *links)

    def handle_timeout(self) -> None:
        """Run the timers that are due. The driver must then dial the links that are connecting."""
        if self.is_closed and (not self._calls or self._stop_at <= self.now):
            self.stop()
            return
        for link in self.router.links:
            if self._link_timeout(link) <= self.now:
                self._handle_link_timeout(link)
        for timers in (self._pauses, self._timers):
            for call in timers.take_due(self.now):
                self._handle_call_timeout(call)

    def _link_timeout(self, link: Link) -> float:
        return link.timeout(self._config._silence_s, self._acquires > 0)

    def _handle_link_timeout(self, link: Link) -> None:
        if link.requests and self.now >= link.silent_since + 2 * limits.PING_INTERVAL_S:
            self._probe_idle_links(link.silent_since)
        if link.state is DOWN:
            link.state = CONNECTING
        elif link.is_drained():
            self.disconnected(link, ConnectionError("the connection is no longer needed"))
        elif self.now >= link.silent_since + self._config._silence_s:
            self.disconnected(link, TimeoutError("the server is silent"))
        else:
            link.ping(self.now)

    def _probe_idle_links(self, silent_since: float) -> None:
        """A NAT may have dropped them too. They share the deadline, but get half the timeout."""
        since = max(silent_since, self.now - self._config._silence_s / 2)
        for link in self.router.links:
            if link.state is UP and not link.awaits_reply():
                link.is_probed, link.silent_since = True, max(link.silent_since, since)
                link.ping(self.now)

    # The life cycle of a call

    def _start(self, call: Call, link: Link | None = None) -> None:
        call.id = next(self._ids)
        self._calls[call.id] = call
        self._move(call, READY, link)

    def _start_release(self, call: Release | Cancel, link: Link | None = None) -> None:
        if self.is_stopped:
            self._fail_release(call, _CLOSED)
        elif len(self._calls) - self._acquires >= limits.RELEASES_MAX:
            self._fail_release(call, f"{limits.RELEASES_MAX} releases are already pending")
        else:
            self._start(call, link)

    def _move(
        self, call: Call, stage: Stage, link: Link | None = None, wake_at: float = NEVER
    ) -> None:
        self._leave_stage(call)
        call.stage, call.link, call.wake_at = stage, link, wake_at
        if stage is READY:
            self._ready_heap(call).push(call.id, call.id)
        timers = self._pauses if stage is PAUSED else self._timers
        timers.set(call.id, call.timeout())

    def _leave_stage(self, call: Call) -> None:
        if call.stage is READY:
            self._ready_heap(call).discard(call.id)
        elif call.stage is PAUSED:
            self._pauses.discard(call.id)

    def _ready_heap(self, call: Call) -> Heap:
        if call.link:
            return call.link.cancels
        return self._ready_acquires if isinstance(call, Acquire) else self._ready_releases

    def _send_ready(self, ready: Heap, link: Link, in_flight_max: int) -> bool:
        while ready:
            if not link.has_capacity(in_flight_max):
                return True
            self._send(self._calls[ready.pop()], link)
        return False

    def _send(self, call: Call, link: Link) -> None:
        """Send a call that was taken from its ready heap."""
        if self.now >= call.send_by:
            self._give_up(call, _NO_REPLY)
            return
        # From here on, grants of earlier attempts are no longer accepted.
        call.attempt += 1
        call.term = link.term
        if not link.awaits_reply():
            link.silent_since = self.now
        request_id = next(self._ids)
        link.requests[request_id] = Request(call, call.attempt, self.now, self._notices)
        link.output += call.encode(request_id, self.now)
        link.sent_at = self.now
        call.stage, call.link = SENT, link
        self._timers.set(call.id, call.reply_by)

    def _end(self, call: Call, error: TicketingError | None = None) -> None:
        if self._calls.pop(call.id, None) and isinstance(call, Acquire):
            self._acquires -= 1
            self.pacer.remove(call, self.now)
        self._leave_stage(call)
        self._timers.discard(call.id)
        call.end(error)

    def _fail_acquire(self, call: Acquire, error: TicketingError | None) -> None:
        if call.link or call.doubt:
            # On the attempt's own link, the Cancel cannot overtake the acquire.
            is_usable = call.link and call.link.state is UP and call.wake_at == NEVER
            self._start_release(Cancel(call), call.link if is_usable else None)
        self._end(call, error)

    def _fail_release(self, call: Call, why: str | TicketingError) -> None:
        error = UnconfirmedReleaseError(why) if isinstance(why, str) else why
        log(logging.WARNING, f"{call.keys.names[0]!r}: {error}")
        self._end(call, error)

    def _give_up(self, call: Call, why: str) -> None:
        """End a call without a definite reply. `why` is reported if an attempt is unanswered."""
        doubt = why if call.stage is SENT else call.doubt
        problem = self.router.problem()
        cause = doubt if problem in doubt else "; ".join(filter(None, (doubt, problem)))
        if not cause:
            cause = "no leader was available" if call.attempt else "the connection is congested"
        if not isinstance(call, Acquire):
            self._fail_release(call, cause)
        elif doubt:
            self._fail_acquire(call, IndeterminateError(cause))
        elif self.is_closed:
            self._end(call, ClosedError())
        elif self.router.is_refused():
            self._end(call, InvalidArgumentError(cause))
        else:
            self._end(call, UnavailableError(cause))

    def _give_up_acquires(self, why: str) -> None:
        for call in [call for call in self._calls.values() if isinstance(call, Acquire)]:
            self._give_up(call, why)

    def _may_repeat(self, call: Call) -> bool:
        return self._config.resume or not isinstance(call, Acquire)

    def _lose_attempt(self, call: Call, why: str) -> None:
        if self._may_repeat(call):
            call.doubt = why
            call.on_leader_lost()
            self._retry_now(call)
        else:
            self._give_up(call, why)

    def _retry_now(self, call: Call) -> None:
        call.pause_s = limits.RETRY_MIN_S
        self._move(call, READY)

    def _retry(self, request: Request) -> None:
        call = request.call
        if request.notices == self._notices:
            self._move(call, PAUSED, wake_at=self.now + call.pause_s)
            call.pause_s = min(2 * call.pause_s, call.retry_max_s)
        else:
            # The notice that would end the pause has arrived already.
            self._retry_now(call)

    def _handle_call_timeout(self, call: Call) -> None:
        if call.stage is PAUSED and self.now < call.send_by:
            self._move(call, READY)
        else:
            self._give_up(call, _LEADER_CHANGED if call.wake_at <= self.now else _NO_REPLY)

    # Replies

    def _on_link_frame(self, link: Link, reply: Reply, fields: tuple[Any, ...]) -> None:
        if reply is Reply.HELLO:
            self._on_hello(link, *fields)
        elif reply is Reply.LEADER:
            self._on_notice(link, *fields)
        elif reply is Reply.TOPOLOGY:
            self._on_topology(link, wire.Topology(*fields))

    def _on_reply(self, link: Link, reply: Reply, request_id: int, *fields: Any) -> None:
        request = link.requests.pop(request_id, None)
        if not request or reply not in request.call.replies:
            raise ProtocolError(f"an unexpected {reply.name} reply to request {request_id}")
        link.backoff_s = limits.RECONNECT_MIN_S
        if reply in _CONFIRMATIONS:
            if request.call.stage is not ENDED:
                self._end(request.call)
        elif reply is _ACQUIRED:
            self._on_grant(link, request, *fields)
        else:
            self._on_failure(link, request, reply, *fields)

    def _on_queued(
        self, link: Link, request_id: int, sequence: bytes, ahead: int, wait_ms: int
    ) -> None:
        """Only record the position: a server may send thousands of these a second."""
        request = link.requests.get(request_id)
        if not request or not isinstance(call := request.call, Acquire):
            raise ProtocolError(f"an unexpected QUEUED reply to request {request_id}")
        link.backoff_s = limits.RECONNECT_MIN_S
        if call.attempt != request.attempt or call.stage is ENDED:
            return
        if call.sequence == wire.NO_SEQUENCE:
            call.sequence = sequence
        call.pause_s = limits.RETRY_MIN_S
        call.position = ahead, wait_ms
        if call.reports_position:
            self.pacer.offer(call, ahead)

    def _on_grant(self, link: Link, request: Request, token: int, queued_ms: int) -> None:
        """The safety rule: accept a grant only for the latest attempt of a pending acquire."""
        call = request.call
        assert isinstance(call, Acquire)
        if token == 0:
            raise ProtocolError("a grant with token 0")
        if call.attempt != request.attempt or call.stage is ENDED:
            # Release by token, because Cancel would also release a later attempt's grant.
            self.release(Release(call.keys, token))
            return
        domain = self._cluster_domain or f"single:{link.topology.cluster_id.hex()}"
        call.grant(token, domain, request.sent_at + limits.QUEUED_CREDIT * queued_ms / 1000)
        self._unclaimed[call.id] = call
        self._end(call)

    def _on_failure(
        self, link: Link, request: Request, reply: Reply, detail: int = 0, reason: str = ""
    ) -> None:
        """`detail` is the slot of Moved, the code of Error, or the key's position in Dismissed."""
        call, code = request.call, detail if reply is Reply.ERROR else None
        if reply is Reply.ERROR and code not in wire.ERROR_CODES:
            raise ProtocolError(f"unknown error code {code}")
        if reply is Reply.DISMISSED and detail >= len(call.keys.names):
            raise ProtocolError("a dismissal for a key that was not requested")
        is_redirect = reply is Reply.MOVED or code in (wire.NOT_SERVING, wire.NO_LEADER)
        if is_redirect:
            self.router.on_redirect(link)
        if code == wire.NO_LEADER and request.notices == self._notices:
            self.router.on_no_leader()
        if reply is Reply.MOVED:
            self.router.on_hint(link, self.router.check_slot(link, detail))
        if call.attempt != request.attempt or call.stage is not SENT:
            return
        # The attempt is answered, so the call needs no Cancel unless it is in doubt.
        self._move(call, PAUSED)
        match call, reply:
            case _ if is_redirect:
                call.on_leader_lost()
                self._retry(request)
            case Acquire() as acquire, Reply.TIMED_OUT:
                self._fail_acquire(acquire, TimedOutError())
            case Acquire() as acquire, Reply.HELD:
                self._fail_acquire(acquire, HeldError())
            case Acquire() as acquire, Reply.BUSY:
                self._fail_acquire(acquire, OverloadedError())
            case Acquire() as acquire, Reply.DISMISSED:
                self._fail_acquire(acquire, DismissedError(call.keys.names[detail], reason))
            case Acquire() as acquire, Reply.ERROR:
                self._fail_acquire(acquire, wire.rejection(detail))
            case _, Reply.ERROR:
                self._fail_release(call, wire.rejection(detail))
            case Release() as release, Reply.NOT_FOUND:
                release.was_current = False
                self._end(release)
            case _:
                self._on_indeterminate(request)

    def _on_indeterminate(self, request: Request) -> None:
        call = request.call
        call.doubt = "the server does not know whether the request committed"
        # A single node that lost its state gives this reply to every resume.
        is_futile = isinstance(call, Acquire) and call.attempt > 1 and not self.router.is_cluster
        if self._may_repeat(call) and not is_futile:
            self._retry(request)
        else:
            self._give_up(call, call.doubt)

    # Leader changes

    def _on_hello(self, link: Link, version: int, term: int, slot: int) -> None:
        if version != wire.EXTENSION_VERSION or link.state is UP:
            raise ProtocolError("an invalid reply to Hello")
        # Stay on the current link, because requests on a new one could overtake earlier ones.
        self.router.fallback = self.router.route() or link
        link.state, link.up_since = UP, self.now
        log(logging.INFO, f"{link.address}: connected")
        self._report(Connected(link.address))
        self._on_notice(link, term, slot)

    def _on_topology(self, link: Link, topology: wire.Topology) -> None:
        if topology.addresses and not self.router.is_cluster:
            raise ProtocolError("a single server listed slots")
        link.topology = topology
        self.router.discover(self.now)

    def _on_notice(self, link: Link, term: int, slot: int) -> None:
        router = self.router
        named = router.check_slot(link, slot)
        link.term = term
        router.discover(self.now)
        if term < router.term:
            return
        router.on_hint(link, named)
        if router.is_cluster and named is None:
            return
        if term > router.term:
            router.term, router.fallback = term, router.link_of(named) or link
            leaders = [it for it in router.links if it.serves(named)]
            self._leave_old_leaders(leaders if router.is_cluster else [link])
        self._notices += 1
        for call in self._calls.values():
            if call.stage is PAUSED:
                self._retry_now(call)

    def _leave_old_leaders(self, leaders: list[Link]) -> None:
        for call in self._calls.values():
            if call.link in (None, *leaders) or call.term >= self.router.term:
                continue
            if self._may_repeat(call):
                self._lose_attempt(call, _LEADER_CHANGED)
            else:
                lost_at = min(call.wake_at, self.now + limits.OLD_LEADER_GRACE_S)
                self._move(call, SENT, call.link, lost_at)
