"""Tests tracebacks, breakpoints and the start date of `quorate.Server`."""

# ruff: noqa: T100

from __future__ import annotations

import asyncio
import gc
import io
import pdb
import sys
import time
import traceback
import urllib.error
import urllib.request
import warnings
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import pytest

import quorate
from quorate import crdt
from quorate.objects.debugging import LOCAL_SERVERS
from quorate.objects.worker.unawaited import remove_hooks


@quorate.activity(attempts=1, timeout=0.001)
def blocking() -> int:
    breakpoint()
    return 1


@quorate.activity(attempts=1, timeout=0.001)
async def awaiting() -> int:
    breakpoint()
    await asyncio.sleep(0.01)
    return 1


class Bill(quorate.Object):
    """Fails, or stops at a breakpoint."""

    count: int = 0

    def fail(self) -> None:
        raise ValueError(f"secret of {self.key}")

    def add(self, count: int) -> int:
        breakpoint()
        self.count += count
        return self.count

    def schedule(self) -> None:
        self.later(60).run(blocking).then(Bill.add)
        self.later(120).run(awaiting).then(Bill.add)

    def stamp(self) -> datetime:
        self.count += 1
        self.later(3_600).call(Bill.stamp, self.key)
        return quorate.now()


class Likes(quorate.EventualObject):
    """The same for an eventually consistent class."""

    names: crdt.Set[str]

    def fail(self) -> None:
        self.names.add("lost")
        raise ValueError(f"secret of {self.key}")

    def add(self) -> None:
        breakpoint()
        self.names.add("ann")


@quorate.transaction
async def settle(t: quorate.Transaction, key: str, fails: bool) -> int:
    bill = await t.get(Bill, key)
    if fails:
        bill.fail()
    return bill.add(1)


pytestmark = pytest.mark.quorate(objects=[Bill, Likes, settle, blocking, awaiting])


def test_each_error_has_its_own_original_exception(quorate_server: quorate.Server, quorate_objects: Any) -> None:
    async def fail_together() -> Any:
        async with quorate.AsyncObjects(quorate_server.objects) as client:
            calls = [client.call(Bill.fail, key) for key in "abc"]
            others = client.call(Likes.fail, "d"), client.run(settle, "e", True)
            return await asyncio.gather(*calls, *others, return_exceptions=True)

    assert [str(error.__cause__) for error in asyncio.run(fail_together())] == [f"secret of {key}" for key in "abcde"]
    with pytest.raises(quorate.CallFailed) as failure:
        quorate_objects.call(Bill.fail, "f")
    assert "raise ValueError(" in "".join(traceback.format_exception(failure.value))
    assert not [*quorate_objects.get(Likes, "d").names]


def test_the_response_has_no_traceback(quorate_server: quorate.Server) -> None:
    url = f"{quorate_server.objects}/bill/a/fail"
    with pytest.raises(urllib.error.HTTPError) as failure:
        urllib.request.urlopen(urllib.request.Request(url, b"{}", {"content-type": "application/json"}))
    with failure.value as response:
        assert b"secret" not in response.read()


@pytest.mark.quorate(timeouts=False)
def test_ten_minutes_in_the_debugger_expire_no_timeout(
    quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    stops: list[None] = []
    client_loops: list[asyncio.AbstractEventLoop] = []
    monotonic, time_ns = time.monotonic, time.time_ns

    class SlowUser(io.StringIO):
        """Lets ten minutes pass at each prompt."""

        def readline(self, *size: object) -> Any:
            stops.append(None)
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), client_loops[0]).result()  # Its due timers run.
            return "continue\n"

    def set_trace() -> None:
        pdb.Pdb(stdin=SlowUser(), stdout=io.StringIO(), readrc=False).set_trace(sys._getframe(1))

    async def debug() -> None:
        client_loops.append(asyncio.get_running_loop())
        async with quorate.AsyncObjects(quorate_server.objects) as client, client.watch(Bill, "a") as watch:
            await anext(watch)
            assert await client.call(Bill.add, "a", 1) == 1
            assert (await anext(watch)).count == 1
            assert await client.run(settle, "a", False) == 2
            await client.call(Likes.add, "a")
            await client.call(Bill.schedule, "a")
            await asyncio.to_thread(quorate_server.advance_time, 120)
            assert (await client.get(Bill, "a")).count == 4

    with monkeypatch.context() as patch:
        patch.setattr(sys, "breakpointhook", set_trace)
        patch.setattr(time, "monotonic", lambda: monotonic() + 600 * len(stops))
        patch.setattr(time, "time_ns", lambda: time_ns() + 600 * 10**9 * len(stops))
        try:
            asyncio.run(debug())
        finally:
            quorate_server.stop()
    assert len(stops) == 7


def test_the_last_server_removes_the_global_hooks() -> None:
    def hooks() -> list[object]:
        return [warnings.showwarning, *warnings.filters, *gc.callbacks, *sys.meta_path]

    with mock.patch.dict(
        LOCAL_SERVERS, clear=True
    ):  # Other tests may share a server, or have run an executor directly.
        remove_hooks()
        before = hooks()
        with quorate.Server(objects=[Bill, settle]) as server, quorate.Objects(server.objects) as client:
            with quorate.Server(objects=[Bill]), pytest.raises(quorate.CallFailed):
                client.run(settle, "a", True)
            assert hooks() != before
        assert hooks() == before


@pytest.mark.parametrize("year", [1999, 2100])
def test_the_clock_runs_from_the_start_time(year: int) -> None:
    start = datetime(year, 12, 31, tzinfo=UTC)
    with quorate.Server(objects=[Bill], start_time=start) as server, quorate.Objects(server.objects) as client:
        assert start <= client.call(Bill.stamp, "a") < start + timedelta(hours=1)
        server.advance_time(timedelta(hours=2))
        assert client.get(Bill, "a").count == 3


@pytest.mark.quorate(start_time=datetime(1999, 1, 1, tzinfo=UTC))
def test_a_start_in_the_past_does_not_repeat_the_first_call(
    quorate_objects: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    stops = []
    monkeypatch.setattr(sys, "breakpointhook", lambda: stops.append("stop"))
    quorate_objects.call(Bill.add, "a", 1)
    assert stops == ["stop"]


def test_the_start_time_needs_a_time_zone() -> None:
    with pytest.raises(ValueError, match="time zone"):
        quorate.Server(start_time=datetime(2030, 1, 1))
