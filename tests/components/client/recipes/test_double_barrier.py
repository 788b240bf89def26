"""Tests for the double barrier recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads, revoke_all_sessions_sync
from tests.support.e2e.cluster import eventually

PARTICIPANT_SCRIPT = """
import sys, quorate
barrier = quorate.Client(sys.argv[1]).double_barrier("deadly", count=3, ttl=1)
barrier.enter()
print("in", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_rounds_begin_and_end_together(client: quorate.Client) -> None:
    inside = [0] * 4
    tokens: list[int] = []

    def participate(number: int) -> None:
        barrier = client.double_barrier("round", count=4, ttl=10, timeout=TIMEOUT_S)
        for round_ in range(3):
            with barrier:
                inside[number] = round_ + 1
                tokens.append(barrier.token)
                while min(inside) < round_ + 1:  # once one participant has entered, all the others must enter too
                    client.get("something")
            assert min(inside) >= round_ + 1

    with in_threads(*(lambda number=number: participate(number) for number in range(4))):
        pass
    assert tokens == sorted(tokens) and [tokens.count(token) for token in sorted({*tokens})] == [4, 4, 4]
    assert [*client.scan("quorate/double-barriers/round/")] == []


def test_enter_times_out_with_too_few_participants(client: quorate.Client) -> None:
    barrier = client.double_barrier("few", count=2)
    with pytest.raises(quorate.NotAcquired, match=r"double barrier 'few' could not be acquired within 0\.1 s"):
        barrier.enter(timeout=0.1)
    # A participant that timed out is no longer counted.
    with pytest.raises(quorate.NotAcquired, match="immediately"):
        barrier.enter(timeout=0)
    with client.double_barrier("alone", count=1, timeout=0) as alone:
        # The next round cannot begin until this one has ended.
        with pytest.raises(quorate.NotAcquired):
            client.double_barrier("alone", count=1).enter(timeout=0)
        assert len(alone.holders()) == 1
        eventually(lambda: not alone.waiters(), "the claim is withdrawn in the background")
    with pytest.raises(ValueError, match="at least 1"):
        client.double_barrier("few", count=0)


@pytest.mark.integration
def test_leave_does_not_wait_for_crashed_participant(client: quorate.Client, address: str) -> None:
    barriers = [client.double_barrier("deadly", count=3, ttl=10) for _ in range(2)]
    command = [sys.executable, "-c", PARTICIPANT_SCRIPT, address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        with in_threads(*(lambda barrier=barrier: barrier.enter(TIMEOUT_S) for barrier in barriers)):
            assert process.stdout is not None and process.stdout.readline() == b"in\n"
        assert len(barriers[0].holders()) == 3
        with pytest.raises(quorate.NotAcquired, match=r"others had not left after 0\.1 s"):
            barriers[0].leave(timeout=0.1)
        process.kill()
    barriers[1].leave(timeout=TIMEOUT_S)


def test_exception_exits_block_without_waiting_for_others(client: quorate.Client) -> None:
    other = client.double_barrier("failing", count=2)
    with (
        in_threads(lambda: other.enter(TIMEOUT_S)),
        pytest.raises(ZeroDivisionError),
        client.double_barrier("failing", count=2, timeout=TIMEOUT_S),
    ):
        _ = 1 // 0
    other.leave(timeout=TIMEOUT_S)


def test_participant_with_expired_session_gets_lock_lost(client: quorate.Client, address: str) -> None:
    with pytest.raises(quorate.LockLost), client.double_barrier("fragile", count=1):
        revoke_all_sessions_sync(address)
        next(client.watch("nobody writes this"))


async def enter_late(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        first, second, late = (client.double_barrier("late", count=2, timeout=TIMEOUT_S) for _ in range(3))
        await asyncio.gather(first.enter(), second.enter())
        late_entry = asyncio.ensure_future(late.enter())
        while not (waiting := await first.waiters()):
            pass
        assert len(waiting) == 1 and len(await first.holders()) == 2
        first_leave = asyncio.ensure_future(first.leave())
        await second.leave()
        await first_leave
        assert not late_entry.done()
        await first.enter()
        await late_entry
        assert first.token == late.token
        await asyncio.gather(first.leave(), late.leave())


def test_late_participant_enters_next_round(address: str) -> None:
    asyncio.run(enter_late(address))


def test_participant_is_not_counted_twice_after_its_session_ends(address: str) -> None:
    async def main() -> None:
        async with asyncio.timeout(TIMEOUT_S), quorate.AsyncClient(address) as client:

            async def wait_for_keys(previous: list[str]) -> list[str]:
                while True:
                    keys = [entry.key async for entry in client.scan("quorate/double-barriers/twice/")]
                    if keys != previous:
                        return keys

            entering = asyncio.create_task(client.double_barrier("twice", count=2, ttl=600).enter())
            first_keys = await wait_for_keys([])
            # In an outage, the client gives up its session, but the next leader extends the lease.
            (await client._context.sessions.get_shared(600))._end("its keep-alives timed out")
            assert len(await wait_for_keys(first_keys)) == 1
            await client.double_barrier("twice", count=2).enter()
            await entering

    asyncio.run(main())
