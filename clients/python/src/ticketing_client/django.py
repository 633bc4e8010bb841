"""Locks that last until the surrounding Django transaction has committed or rolled back.

A `with` block inside a transaction releases its lock before the commit, so the next holder reads
old data. `transaction.on_commit(ticket.release)` is no remedy, because a rollback skips it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from django.db import transaction

from ._address import parse_address
from ._arguments import SHARED, Dismissal, Duration, Keys, KeysLike, Permits, Shared
from ._blocking import Client, Ticket
from ._calls import Acquire, QueuePosition
from ._errors import InvalidArgumentError, LeaseTooShortError, LockLostError, TicketingError
from ._mailbox import run
from ._runtime import now

__all__ = ["RolledBackError", "TransactionLock", "gated_atomic", "lock_for_transaction"]

# Stands in for the savepoint id of an `atomic(savepoint=False)` block, to learn when it ends.
_NO_SAVEPOINT = "ticketing_no_savepoint"
# libpq's transaction status after an SQL error.
_PQTRANS_INERROR = 3


def lock_for_transaction(
    client: Client,
    keys: KeysLike,
    *,
    lease: Duration,
    wait: Duration = 0,
    min_work: Duration = 0,
    dismissible: bool = False,
    on_queued: Callable[[QueuePosition], object] | None = None,
    using: str | None = None,
) -> TransactionLock:
    """Acquire a lock like `Client.acquire`, and hold it until the current transaction has ended.

    That is the end of the outermost `atomic` block on the database `using`, before its `on_commit`
    callbacks run. The blocks that `TestCase` puts around a test do not count.

    Only the keys that the transaction does not hold yet are acquired. The others keep their leases.
    If one earlier lock covers all the keys, this returns that lock.

    If the lease has run out before the commit, the block rolls back and raises `RolledBackError`.
    If only the release reveals a loss, the block raises a plain `LockLostError` after the commit.

    Above `READ COMMITTED`, call this before the transaction's first query, which takes a snapshot.

    Raises:
        TransactionManagementError: No transaction is open.
        InvalidArgumentError: The transaction holds a key in a weaker mode, and cannot upgrade it.
        LeaseTooShortError: A key that the transaction already holds has at most `min_work` left.
        TicketingError: As for `Client.acquire`.
    """
    if not isinstance(client, Client):
        raise InvalidArgumentError("Django's transactions are synchronous, so pass a Client")
    call = Acquire(Keys(keys), now(), lease, wait, min_work, dismissible)
    connection = transaction.get_connection(using)
    if not hasattr(connection, "_ticketing_locks"):
        connection._ticketing_locks = _Locks(connection)
    locks: _Locks = connection._ticketing_locks
    locks.join_transaction()
    server = client.config.identity or str(parse_address(client.config.addresses[0]))
    grants = locks.covering(server, call.keys)
    _check_leases(grants.values(), call)
    if missing := [_with_mode(*it) for it in call.keys.modes.items() if it[0] not in grants]:
        rest = Acquire(Keys(missing), call.started_at, lease, wait, min_work, dismissible)
        grant = _Grant(run(client._acquire(Ticket, rest, on_queued)), server, connection)
        locks.held.append(grant)
        # The wait has used some of the earlier leases.
        _check_leases(grants.values(), call)
        grants |= dict.fromkeys(rest.keys.names, grant)
    first, *others = set(grants.values())
    return TransactionLock(call.keys, grants, connection) if others else first.lock


@contextmanager
def gated_atomic(
    client: Client, keys: KeysLike, *, lease: Duration, wait: Duration = 0, using: str | None = None
) -> Iterator[None]:
    """Like `transaction.atomic`, but wait for `keys` first, such as `Permits("gate/7", 2)`.

    A gate only limits concurrency, and the database's own locks keep the data correct. So a lease
    that runs out neither rolls back nor raises. The release precedes the `on_commit` callbacks.

    Raises:
        TransactionManagementError: A transaction is open already.
        TicketingError: As for `Client.acquire`. The block has not run.
    """
    if not isinstance(client, Client):
        raise InvalidArgumentError("Django's transactions are synchronous, so pass a Client")
    connection = transaction.get_connection(using)
    blocks = connection.atomic_blocks
    if any(not it._from_testcase for it in blocks) or not (blocks or connection.get_autocommit()):
        raise transaction.TransactionManagementError(
            "gated_atomic must start the transaction, or its wait would occupy the database; move"
            " it outside atomic(), and with ATOMIC_REQUESTS mark the view non_atomic_requests"
        )
    ticket = client.acquire(keys, lease=lease, wait=wait)

    def release() -> None:
        with suppress(TicketingError):
            ticket.release()

    try:
        with transaction.atomic(using):
            transaction.on_commit(release, using)
            yield
    finally:
        release()


def _with_mode(key: str, max_holders: int) -> Shared | Permits:
    return Shared(key) if max_holders == SHARED else Permits(key, max_holders)


def _check_leases(grants: Iterable[_Grant], call: Acquire) -> None:
    for grant in grants:
        if (left := grant.ticket.time_left()) <= call.min_work_s:
            raise LeaseTooShortError(f"{left:.3f} s left")


class RolledBackError(LockLostError):
    """The lock was lost and its transaction rolled back, so retrying the transaction is safe."""


class TransactionLock:
    """A lock that only its transaction can release."""

    token: int
    """The fencing token. If several calls acquired the keys, it is that of the latest."""
    tokens: dict[str, int]
    """The fencing token with which each key was granted."""
    keys: tuple[str, ...]
    domain: str

    def __init__(self, keys: Keys, grants: dict[str, _Grant], connection: Any) -> None:
        """@private"""
        self.tokens = {key: grants[key].ticket.token for key in keys.names}
        self.token, self.keys = max(self.tokens.values()), keys.names
        self.domain = grants[keys.names[0]].ticket.domain
        self._keys = keys
        self._grants = set(grants.values())
        self._connection = connection

    def time_left(self) -> float:
        """Return a lower bound on the seconds until a lease ends; 0 after the transaction."""
        return min(grant.ticket.time_left() for grant in self._grants)

    def dismiss_on_commit(
        self, reason: str, keys: str | Iterable[str] | None = None, *, duration: Duration = 0
    ) -> None:
        """Release with `Ticket.release_and_dismiss`, unless the current `atomic` block rolls back.

        Keys that were acquired together are released with one dismissal, so the last call that
        was not rolled back applies to them.

        Raises:
            TransactionManagementError: The lock's transaction has ended.
        """
        self._on_commit(self._keys.dismissal(reason, keys, duration))

    def reopen_on_commit(self, keys: str | Iterable[str] | None = None) -> None:
        """Like `dismiss_on_commit`, for `Ticket.release_and_reopen`."""
        self._on_commit(self._keys.reopening(keys))

    def _on_commit(self, dismissal: Dismissal) -> None:
        if not all(grant.ticket._hold.is_active() for grant in self._grants):
            raise transaction.TransactionManagementError(
                "the lock was released with its transaction; dismiss or reopen inside it"
            )

        def marker() -> None:
            """Django discards this callback if a surrounding savepoint rolls back."""

        for grant in self._grants:
            if names := dismissal.keys.intersection(grant.ticket.keys):
                grant.dismissals.append((marker, dismissal._replace(keys=names)))
        self._connection.on_commit(marker)


class _Grant:
    """The result of one acquire."""

    def __init__(self, ticket: Ticket, server: str, connection: Any) -> None:
        self.ticket = ticket
        self.server = server
        self.dismissals: list[tuple[Callable[[], None], Dismissal]] = []
        keys = ticket._hold.call.keys
        self.modes = keys.modes
        self.lock = TransactionLock(keys, dict.fromkeys(keys.names, self), connection)

    def committed_dismissal(self, connection: Any) -> Dismissal | None:
        callbacks = [entry[1] for entry in connection.run_on_commit]
        return next((it for marker, it in reversed(self.dismissals) if marker in callbacks), None)


class _Locks:
    """The locks of one connection. Django has no rollback hook, so this wraps its methods."""

    def __init__(self, connection: Any) -> None:
        self.held: list[_Grant] = []
        self._connection = connection
        # In a TestCase, the savepoint that takes the place of the transaction.
        self._savepoint: str | None = None
        for name in ("commit", "rollback", "close", "savepoint_commit", "savepoint_rollback"):
            setattr(connection, name, partial(getattr(self, f"_{name}"), getattr(connection, name)))

    def join_transaction(self) -> None:
        connection = self._connection
        depth = sum(not block._from_testcase for block in connection.atomic_blocks)
        is_test = depth < len(connection.atomic_blocks)
        if not depth and (is_test or connection.get_autocommit()):
            raise transaction.TransactionManagementError(
                "lock_for_transaction needs transaction.atomic() or ATOMIC_REQUESTS;"
                " the transaction of a TestCase does not count"
            )
        connection.validate_no_broken_transaction()
        self._savepoint = None
        if is_test:
            ids = connection.savepoint_ids
            self._savepoint = ids[-depth] = ids[-depth] or _NO_SAVEPOINT

    def covering(self, server: str, keys: Keys) -> dict[str, _Grant]:
        """Return the grant of each key that the transaction holds already."""
        grants = {key: it for it in self.held if it.server == server for key in it.modes}
        grants = {key: grants[key] for key in keys.names if key in grants}
        for key, grant in grants.items():
            held, wanted = grant.modes[key], keys.modes[key]
            if wanted != SHARED and (held == SHARED or held > wanted):
                raise InvalidArgumentError(
                    f"this transaction already holds {key!r} in a mode that allows more holders,"
                    " and a lock cannot be upgraded; ask for the stricter mode in the first call"
                )
        return grants

    def _commit(self, commit: Callable[[], None]) -> None:
        self._connection.validate_no_atomic_block()
        self._finish(commit, self._connection.rollback)

    def _rollback(self, rollback: Callable[[], None]) -> None:
        self._connection.validate_no_atomic_block()
        self._abort(rollback)

    def _close(self, close: Callable[[], None]) -> None:
        try:
            close()
        finally:
            # An in-memory SQLite database ignores `close`.
            if self._connection.connection is None or self._connection.closed_in_transaction:
                self._release(has_committed=False)

    def _savepoint_commit(self, commit: Callable[[str], None], sid: str) -> None:
        def step() -> None:
            if sid != _NO_SAVEPOINT:
                commit(sid)

        if sid == self._savepoint:
            self._finish(step, partial(self._connection.savepoint_rollback, sid))
        else:
            step()

    def _savepoint_rollback(self, rollback: Callable[[str], None], sid: str) -> None:
        if sid == _NO_SAVEPOINT:
            self._abort(partial(self._connection.set_rollback, True))
        elif sid == self._savepoint:
            self._abort(partial(rollback, sid))
        else:
            rollback(sid)

    def _finish(self, commit: Callable[[], None], rollback: Callable[[], None]) -> None:
        if expired := [it.lock for it in self.held if not it.ticket.time_left()]:
            rollback()
            raise RolledBackError(f"{expired[0].keys[0]!r} expired, so the transaction rolled back")
        is_aborted = self._is_aborted()
        try:
            commit()
        except BaseException:
            self._release(has_committed=False)
            raise
        if lost := self._release(has_committed=not is_aborted):
            if is_aborted:
                raise RolledBackError(f"{lost[0].keys[0]!r}, and an SQL error caused a rollback")
            raise LockLostError(f"{lost[0].keys[0]!r}, but the transaction has committed")

    def _is_aborted(self) -> bool:
        """After an SQL error, PostgreSQL turns COMMIT into a rollback and reports success."""
        raw = self._connection.connection
        if raw is None or self._connection.vendor != "postgresql":
            return False
        return bool(raw.info.transaction_status == _PQTRANS_INERROR)

    def _abort(self, rollback: Callable[[], None]) -> None:
        try:
            rollback()
        finally:
            self._release(has_committed=False)

    def _release(self, has_committed: bool) -> list[TransactionLock]:
        """Release all locks concurrently, and return those that were lost."""
        grants, self.held = self.held, []
        for grant in grants:
            dismissal = grant.committed_dismissal(self._connection) if has_committed else None
            grant.ticket._hold.release_in_background(dismissal)
        for grant in grants:
            with suppress(TicketingError):
                grant.ticket.release()
        return [grant.lock for grant in grants if grant.ticket._hold.outcome() == "lost"]
