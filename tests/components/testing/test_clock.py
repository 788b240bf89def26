"""Tests for `Server.advance_time` and captured outbound requests."""

from __future__ import annotations

import asyncio
import pickle
import time
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.testing import CapturedRequest

IMPORTED_CLIENT = quorate.Client()

URL = "https://example.com/hook"


class Log(quorate.Object):
    entries: list[tuple[str, datetime]] = []  # noqa: RUF012

    def write(self, text: str) -> int:
        self.entries.append((text, quorate.now()))
        return len(self.entries)

    def repeat(self, text: str, interval_s: float) -> None:
        self.write(text)
        self.later(interval_s).call(Log.repeat, self.key, text, interval_s)

    def schedule(self) -> None:
        self.later(150).run(write_in_transaction, self.key)
        self.later(30).call(Log.repeat, self.key, "minute", 60)
        self.later(100, name="cancelled").call(Log.write, self.key, "cancelled")
        self.later(name="cancelled").cancel()

    def notify(self, delay_s: float = 0) -> None:
        self.later(delay_s).post(URL, {"log": self.key}, {"X-Trace": "7"})


@quorate.transaction
async def write_in_transaction(t: quorate.Transaction, key: str) -> None:
    await asyncio.sleep(0.01)
    (await t.get(Log, key)).write("transaction")


pytestmark = pytest.mark.quorate(objects=[Log, write_in_transaction])


def test_tasks_run_in_order_at_their_due_times(
    quorate_server: quorate.Server, quorate_objects: quorate.Objects
) -> None:
    quorate_objects.call(Log.schedule, "a")
    quorate_server.advance_time(timedelta(minutes=3))
    entries = quorate_objects.get(Log, "a").entries
    timeline = [((at - entries[0][1]).total_seconds(), text) for text, at in entries]
    assert sorted(timeline) == [(0, "minute"), (60, "minute"), (120, "minute"), (120, "transaction")]
    assert [at for _, at in entries] == sorted(at for _, at in entries)


def test_clients_keep_working_after_long_jumps(quorate_server: quorate.Server) -> None:
    with quorate.Objects() as logs, quorate.Client() as client, client.lock("printer") as lock:
        for count, days in enumerate([0, 0.01, 2, 3650], 1):
            before = quorate_server.now()
            quorate_server.advance_time(timedelta(days=days))
            assert logs.call(Log.write, "a", "") == count
            assert logs.get(Log, "a").entries[-1][1] >= before + timedelta(days=days)
            logs.run(write_in_transaction, "b")
        with quorate.Client() as other, pytest.raises(quorate.NotAcquired), other.lock("printer", timeout=0):
            pass
        assert lock.held


def test_only_leases_that_are_not_kept_alive_expire(quorate_server: quorate.Server) -> None:
    async def scenario() -> None:
        async with EtcdClient([quorate_server.address], Random(1)) as etcd:
            for lease, key in enumerate([b"plain", b"renewed", b"quorate/sessions/3/0"], 1):
                await etcd.lease_grant(pb.LeaseGrantRequest(ID=lease, TTL=600))
                await etcd.put(pb.PutRequest(key=key, lease=lease))
            await etcd.keep_alive(2)
            quorate_server.advance_time(400)
            assert 150 < (await etcd.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=1))).TTL <= 200
            quorate_server.advance_time(200)
            remaining = await etcd.range(pb.RangeRequest(key=b"\0", range_end=b"\0"))
            assert [item.key for item in remaining.kvs] == [b"quorate/sessions/3/0", b"renewed"]

    asyncio.run(scenario())


def test_ttl_counts_from_the_advanced_time(quorate_server: quorate.Server) -> None:
    with quorate.Client() as client:
        client.put("first", "", ttl=600)
        quorate_server.advance_time(500)
        client.put("second", "", ttl=600)
        quorate_server.advance_time(130)
        assert (client.get("first"), client.get("second") is not None) == (None, True)
        quorate_server.advance_time(500)
        assert client.get("second") is None


def test_rate_limiter_follows_the_server_unless_its_client_has_a_clock(quorate_server: quorate.Server) -> None:
    with quorate.Client() as client, quorate.Client(wall_clock=time.time) as real:
        limiters = [client.limiter("login", limit=1, per=3600), real.limiter("reset", limit=1, per=3600)]
        assert all(limiter.hit() for limiter in limiters)
        quorate_server.advance_time(timedelta(days=1))
        assert [bool(limiter.hit()) for limiter in limiters] == [True, False]


def test_imported_and_pickled_clients_follow_the_server(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as original, pickle.loads(pickle.dumps(original)) as copy:
        for client in IMPORTED_CLIENT, copy:
            queue = client.queue("reminders")
            queue.put("call", delay=3600)
            quorate_server.advance_time(3000)
            with pytest.raises(quorate.QueueEmpty):
                queue.get(timeout=0)
            quorate_server.advance_time(600)
            with queue.get(timeout=0) as job:
                assert job.value == "call"


def test_waiting_clients_notice_the_new_time() -> None:
    async def main() -> None:
        async with (
            quorate.Server(start_time=datetime(2031, 5, 1, tzinfo=UTC)) as server,
            quorate.AsyncClient(server.address) as client,
        ):
            queue, run = client.queue("reminders"), client.cron("report", "0 3 * * *")
            await queue.put("call", delay=3600)
            waiters: list[asyncio.Future[Any]] = [
                asyncio.ensure_future(queue.get()),
                asyncio.ensure_future(run.acquire()),
            ]
            while not await client.get("quorate/cron/report"):
                await asyncio.wait(waiters, timeout=0.01)
            assert not (await asyncio.wait(waiters, timeout=0.05))[0]
            await asyncio.to_thread(server.advance_time, timedelta(hours=4))
            job, _ = await asyncio.gather(*waiters)
            assert (job.value, run.scheduled_at) == ("call", datetime(2031, 5, 1, 3, tzinfo=UTC))

    asyncio.run(main())


def test_keys_expire_between_tasks(quorate_server: quorate.Server, quorate_objects: quorate.Objects) -> None:
    def respond(request: CapturedRequest) -> int:
        assert client.get("before") is None
        client.put("during", "", ttl=600)
        return 200

    with quorate.Client() as client:
        client.put("before", "", ttl=60)
        quorate_server.outbound.respond(respond)
        quorate_objects.call(Log.notify, "a", 3500)
        quorate_server.advance_time(3600)
        assert client.get("during") is not None


def test_requests_are_retried_with_backoff(quorate_server: quorate.Server, quorate_objects: quorate.Objects) -> None:
    quorate_server.outbound.respond(500, 0, 401)
    quorate_objects.call(Log.notify, "a")
    quorate_server.advance_time(timedelta(days=2))
    first, second, third = quorate_server.outbound.requests
    assert (first.url, first.body, first.headers["X-Trace"]) == (URL, {"log": "a"}, "7")
    assert first.headers["Idempotency-Key"] == third.headers["Idempotency-Key"]
    assert third.time - second.time == timedelta(seconds=2)


def test_response_function_can_call_objects_and_fail_the_test(
    quorate_server: quorate.Server, quorate_objects: quorate.Objects
) -> None:
    def respond(request: CapturedRequest) -> int:
        quorate_objects.call(Log.write, request.body["log"], "received")
        raise LookupError("from the test")

    quorate_server.outbound.respond(respond, 200)
    quorate_objects.call(Log.notify, "a")
    with pytest.raises(LookupError, match="from the test"):
        quorate_server.advance_time(0)
    assert len(quorate_objects.get(Log, "a").entries) == 1


def test_endless_tasks_and_invalid_durations_are_reported(
    quorate_server: quorate.Server, quorate_objects: quorate.Objects
) -> None:
    for duration in (-1, float("nan"), float("inf")):
        with pytest.raises(ValueError, match="between 0 and 100 years"):
            quorate_server.advance_time(duration)
    quorate_objects.call(Log.repeat, "a", "", 0)
    with pytest.raises(TimeoutError, match="schedules itself"):
        quorate_server.advance_time(1, timeout=0.02)
