"""A Django project and its tests, on the PostgreSQL server in `PGHOST`."""

import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import django
from django import test
from django.conf import settings
from django.db import DatabaseError, IntegrityError, connection, models, transaction
from django.db.transaction import TransactionManagementError, atomic
from django.http import HttpResponse
from django.test.runner import DiscoverRunner
from django.urls import path
from readme import run_example

from ticketing_client import (
    Client,
    Config,
    DismissedError,
    HeldError,
    InvalidArgumentError,
    LeaseTooShortError,
    LockLostError,
    Permits,
    Shared,
)
from ticketing_client.django import RolledBackError, gated_atomic, lock_for_transaction
from ticketing_client.testing import Fake

real = Client(Config.from_file(os.environ["TEST_CLIENT_CONFIG"]))


def sql(statement, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchone()[0] if cursor.description else None


def sold():
    return sql("SELECT count(*) FROM sales")


def sell():
    """Without exclusion until the commit, two sales get the same number."""
    sql("INSERT INTO sales VALUES (%s)", sold())


def view(request):
    lock_for_transaction(real, request.GET["key"], lease=250, wait=60)
    sell()
    time.sleep(0.005)
    if "fail" in request.GET:
        raise ZeroDivisionError
    return HttpResponse()


urlpatterns = [path("", view)]


class Cases:
    """Behavior that must be the same in production and in a TestCase."""

    locks = real

    def setUp(self):
        self.key = uuid.uuid4().hex
        sql("DROP TABLE IF EXISTS sales; CREATE TABLE sales (number int UNIQUE INITIALLY DEFERRED)")

    def tearDown(self):
        assert not self.is_held()

    def lock(self, keys=None, lease=250, **options):
        return lock_for_transaction(self.locks, keys or self.key, lease=lease, **options)

    def is_held(self):
        with suppress(HeldError), self.locks.acquire(self.key, lease=250):
            return False
        return True

    def test_gate_starts_the_transaction_and_releases_after_a_rollback(self):
        gate = gated_atomic(self.locks, Permits(self.key, 2), lease=250)
        with self.assertRaises(ZeroDivisionError), gate:
            sell()
            assert self.is_held()
            raise ZeroDivisionError
        assert sold() == 0
        with atomic(), self.assertRaisesRegex(TransactionManagementError, "non_atomic_requests"):
            gated_atomic(self.locks, self.key, lease=250)(sell)()

    def test_gate_commits_although_its_permit_was_lost(self):
        fake = Fake()
        with gated_atomic(fake.client(), self.key, lease=250):
            sell()
            fake.lose(self.key)
        assert sold() == 1

    def test_outlasts_nested_blocks(self):
        for savepoint in (True, False, False):
            with atomic(savepoint=savepoint):
                with atomic(), atomic(savepoint=False):
                    self.lock()
                assert self.is_held()
            assert not self.is_held()

    def test_outlasts_the_rollback_of_a_savepoint(self):
        with atomic(durable=True):
            with suppress(ZeroDivisionError), atomic():
                lock = self.lock()
                raise ZeroDivisionError
            assert self.is_held()
            assert self.lock() is lock

    def test_exception_releases(self):
        with self.assertRaises(DatabaseError), atomic():
            self.lock()
            sell()
            sql("SELECT 1 / 0")
        assert sold() == 0

    def test_exception_releases_without_a_savepoint(self):
        with self.assertRaises(KeyboardInterrupt), atomic(savepoint=False):
            self.lock()
            raise KeyboardInterrupt

    def test_set_rollback_releases(self):
        with atomic():
            self.lock()
            transaction.set_rollback(True)

    def test_needs_a_transaction(self):
        self.assertRaises(TransactionManagementError, self.lock)

    def test_does_not_wait_for_itself(self):
        with atomic():
            lock = self.lock([Shared(self.key), self.key + "/a"])
            assert self.lock(Shared(self.key + "/a")) is lock
            self.assertRaises(InvalidArgumentError, self.lock)

    def test_acquires_only_the_missing_keys(self):
        event, other = self.key + "/event", self.key + "/other"
        with atomic():
            first = self.lock([Shared(event), other], lease=100)
            second = self.lock([Shared(event), self.key])
            assert self.is_held()
            assert second.token > first.token
            assert second.tokens == {event: first.token, self.key: second.token}
            assert second.time_left() <= 100
            assert self.lock([other, self.key]).keys == (self.key, other)
            self.assertRaises(LeaseTooShortError, self.lock, [other, other + "2"], min_work=200)
        assert self.locks.acquire([event, other], lease=250).release()

    def test_refuses_only_an_upgrade(self):
        with atomic():
            lock = self.lock(Permits(self.key, 3))
            assert self.lock(Permits(self.key, 4)) is self.lock(Shared(self.key)) is lock
            for stricter in (Permits(self.key, 2), self.key):
                self.assertRaises(InvalidArgumentError, self.lock, [stricter, self.key + "/a"])
            assert self.locks.acquire(self.key + "/a", lease=250).release()

    def test_dismisses_the_keys_of_several_calls(self):
        keys, queued = [self.key, self.key + "/a"], []
        options = {"lease": 250, "wait": 60, "dismissible": True, "on_queued": queued.append}
        with ThreadPoolExecutor() as pool, atomic():
            self.lock()
            self.lock(keys).dismiss_on_commit("sold out")
            waiters = [pool.submit(self.locks.acquire, key, **options) for key in keys]
            while len(queued) < len(keys):
                time.sleep(0.001)
        assert all(isinstance(waiter.exception(), DismissedError) for waiter in waiters)

    def test_expired_lease_rolls_back(self):
        with self.assertRaises(RolledBackError), atomic():
            lock = self.lock(lease=2)
            sell()
            time.sleep(lock.time_left())
        assert sold() == 0

    def test_loss_that_only_the_release_reveals(self):
        with self.assertRaisesRegex(LockLostError, "has committed") as caught, atomic():
            self.locks.release(self.key, self.lock().token)
            sell()
        assert not isinstance(caught.exception, RolledBackError)
        assert sold() == 1

    def test_dismisses_only_after_a_commit(self):
        def wait(queued):
            options = {"lease": 250, "wait": 60, "dismissible": True, "on_queued": queued.append}
            self.locks.acquire(self.key, **options).release()

        for rolled_back in ("inner", "outer", None):
            with ThreadPoolExecutor() as pool, atomic():
                lock, queued = self.lock(), []
                waiter = pool.submit(wait, queued)
                while not queued:
                    time.sleep(0.001)
                with atomic():
                    lock.dismiss_on_commit("sold out")
                    transaction.set_rollback(rolled_back == "inner")
                transaction.set_rollback(rolled_back == "outer")
            assert isinstance(waiter.exception(), type(None) if rolled_back else DismissedError)

    def test_reopens_only_after_a_commit(self):
        with atomic():
            self.lock(Shared(self.key)).dismiss_on_commit("sold out", duration=60)
        for is_rolled_back in (True, False):
            with atomic():
                self.assertRaises(DismissedError, self.lock, dismissible=True)
                self.lock().reopen_on_commit()
                transaction.set_rollback(is_rolled_back)
        with atomic():
            self.lock(dismissible=True)

    def test_cannot_dismiss_after_the_transaction(self):
        with atomic():
            lock = self.lock()
        self.assertRaises(TransactionManagementError, lock.dismiss_on_commit, "sold out")

    def test_atomic_requests(self):
        self.client.get("/", {"key": self.key})
        self.assertRaises(ZeroDivisionError, self.client.get, "/", {"key": self.key, "fail": ""})
        self.client.get("/", {"key": self.key})
        assert sold() == 2


class InTestCase(Cases, test.TestCase):
    locks = Fake().client()

    def test_readme(self):
        class Seat(models.Model):
            buyer = models.TextField(null=True)
            domain = models.TextField(default="single:" + "0" * 32)
            fence = models.BigIntegerField(default=0)

            class Meta:
                app_label = "shop"

        with connection.schema_editor() as editor:
            editor.create_model(Seat)
        sell, seat = run_example("Django", Seat=Seat)["sell"], Seat.objects.create().pk
        assert sell(self.locks, seat, "ada")
        assert not sell(self.locks, seat, "bob")

        fake, seat = Fake(), Seat.objects.create().pk

        def lose_and_execute(execute, statement, *arguments):
            fake.lose(f"seat/{seat}")
            return execute(statement, *arguments)

        with connection.execute_wrapper(lose_and_execute):
            assert sell(fake.client(), seat, "eve")
        assert Seat.objects.get(pk=seat).buyer == "eve"

    def test_readme_gate(self):
        class Quota(models.Model):
            available = models.IntegerField()

            class Meta:
                app_label = "shop"

        with connection.schema_editor() as editor:
            editor.create_model(Quota)
        reserve = run_example("A gate in Django", Quota=Quota)["reserve"]
        quota = Quota.objects.create(available=3).pk
        assert [reserve(self.locks, quota, count) for count in (2, 2, 1)] == [True, False, True]


class InProduction(Cases, test.TransactionTestCase):
    databases = "__all__"

    def test_gate_is_released_before_commit_callbacks(self):
        held = []
        with gated_atomic(self.locks, self.key, lease=250):
            transaction.on_commit(lambda: held.append(self.is_held()))
        assert held == [False]

    def test_next_holder_reads_the_commit(self):
        def request(_):
            with closing(connection):
                test.Client().get("/", {"key": self.key})

        sql("""
            CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_sleep(0.03); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER slow_commit AFTER INSERT ON sales INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION pause()
        """)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(request, range(12)))
        assert sold() == 12

    def test_releases_before_a_failing_on_commit_callback(self):
        with self.assertRaises(ZeroDivisionError), atomic():
            transaction.on_commit(lambda: 1 / self.is_held())
            self.lock()

    def test_lock_of_another_server_does_not_count(self):
        with atomic(), Fake().client() as other:
            lock_for_transaction(other, self.key, lease=250)
            self.lock()
            assert self.is_held()

    def test_failed_commit_releases(self):
        with self.assertRaises(IntegrityError), atomic():
            self.lock()
            sql("INSERT INTO sales VALUES (1), (1)")

    def test_swallowed_sql_error_dismisses_no_waiter(self):
        queued = []
        options = {"lease": 250, "wait": 60, "dismissible": True, "on_queued": queued.append}
        with ThreadPoolExecutor() as pool, atomic():
            self.lock().dismiss_on_commit("sold out")
            waiter = pool.submit(self.locks.acquire, self.key, **options)
            while not queued:
                time.sleep(0.001)
            self.assertRaises(DatabaseError, sql, "SELECT 1 / 0")
        assert waiter.result().release()

    def test_loss_after_a_swallowed_sql_error_is_a_rollback(self):
        with self.assertRaises(RolledBackError), atomic():
            self.locks.release(self.key, self.lock().token)
            sell()
            self.assertRaises(DatabaseError, sql, "SELECT 1 / 0")
        assert sold() == 0

    def test_lost_connection_releases(self):
        with self.assertRaises(DatabaseError), atomic():
            self.lock()
            sql("SELECT pg_terminate_backend(pg_backend_pid())")
        with atomic():
            self.lock()
            connection.close()

    def test_forbidden_commit_does_not_release(self):
        with atomic():
            self.lock()
            self.assertRaises(TransactionManagementError, transaction.commit)
            self.assertRaises(TransactionManagementError, transaction.rollback)
            assert self.is_held()

    def test_without_autocommit(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        with atomic():
            self.lock()
        assert self.is_held()
        transaction.commit()

    def test_follows_the_named_database(self):
        with atomic(using="other"):
            with atomic():
                self.lock(using="other")
            assert self.is_held()


postgres = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop"}
settings.configure(
    DATABASES={
        "default": postgres | {"ATOMIC_REQUESTS": True},
        "other": {"ENGINE": "django.db.backends.sqlite3"},
    },
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
)
django.setup()
sys.exit(DiscoverRunner().run_tests([__name__]))
