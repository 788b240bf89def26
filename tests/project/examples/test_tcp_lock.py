"""Tests for the lock service in `examples/tcp_lock`, both rule by rule and under simulated faults."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from typing import Any

import pytest
from examples.tcp_lock.client import LockClient
from examples.tcp_lock.locks import AlreadyRequestedError, Locks, NoSessionError, NotRequestedError

import quorate
from quorate.simulation import ClientWorld, CommandClient, Simulate

HOUR_MS = 3_600_000


def locks_with_sessions(*sessions: str, lease_ms: int = HOUR_MS) -> Locks:
    locks = Locks()
    for session in sessions:
        locks.open(session, lease_ms)
    return locks


def holder(locks: Locks, name: str = "door") -> tuple[str, int]:
    ((queue, token),) = locks.get_queues([name]).values()
    return (queue[0] if queue else "", token)


def test_lock_is_granted_in_fifo_order() -> None:
    locks = locks_with_sessions("a", "b", "c")
    assert [locks.lock(session, "door") for session in "bca"] == [0, 1, 2]
    holders = [holder(locks)]
    for session in "bca":
        locks.unlock(session, "door")
        holders.append(holder(locks))
    assert holders == [("b", 1), ("c", 2), ("a", 3), ("", 0)]


def test_waiter_leaving_the_queue_does_not_affect_the_holder() -> None:
    locks = locks_with_sessions("a", "b", "c")
    for session in "abc":
        locks.lock(session, "door")
    locks.unlock("b", "door")
    assert (holder(locks), locks.queues["door"]) == (("a", 1), ["a", "c"])


def test_fencing_tokens_increase_across_all_locks() -> None:
    locks = locks_with_sessions("a", "b")
    tokens = []
    for name in ("door", "gate", "door"):
        locks.lock("a", name)
        tokens.append(holder(locks, name)[1])
        locks.unlock("a", name)
    assert tokens == [1, 2, 3]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (lambda locks: locks.lock("nobody", "door"), NoSessionError),
        (lambda locks: locks.lock("a", "door"), AlreadyRequestedError),
        (lambda locks: locks.unlock("b", "door"), NotRequestedError),
        (lambda locks: locks.unlock("a", "gate"), NotRequestedError),
    ],
)
def test_rejected_command_leaves_the_state_unchanged(command: Callable[[Locks], Any], error: type[Exception]) -> None:
    locks = locks_with_sessions("a", "b")
    locks.lock("a", "door")
    before = str(vars(locks))
    with pytest.raises(error):
        command(locks)
    assert str(vars(locks)) == before


def test_unrenewed_session_expires_by_replicated_time() -> None:
    locks = locks_with_sessions("a", "b", lease_ms=1_000)
    locks.lock("a", "door")
    locks.lock("b", "door")
    locks.now_ms = 900
    assert locks.renew(["b", "nobody"], 1_000) == ["nobody"]
    locks.now_ms = 1_000
    assert locks.expire() == []
    locks.now_ms = 1_001
    assert locks.expire() == ["a"]
    assert holder(locks) == ("b", 2)
    locks.close("a")
    with pytest.raises(NoSessionError):
        locks.lock("a", "door")


# --- simulation ----------------------------------------------------------------------------------------


async def retry_until_success(operation: Callable[[], Any]) -> Any:
    """Retry an idempotent operation until it succeeds."""
    while True:
        try:
            return await operation()
        except quorate.Refused, quorate.OutcomeUnknown:
            await asyncio.sleep(0.1)


async def use_lock(world: ClientWorld) -> None:
    """Act as a lock server and its client. Each attempt uses a new session, which is closed whatever the outcome."""
    async with CommandClient(Locks, world) as locks:
        number = 0
        while not world.stopping:
            number += 1
            session = f"{world.number}-{number}"
            try:
                await locks.submit(Locks.open, session, HOUR_MS)
                with world.history.operation("acquire") as operation:
                    await locks.submit(Locks.lock, session, "door")
                    while (queues := await locks.query(Locks.get_queues, ["door"]))["door"][0][0] != session:
                        world.coverage["waited"] += 1
                        await asyncio.sleep(world.random.uniform(0.0, 0.1))
                    operation.ok()
                token = queues["door"][1]
                await asyncio.sleep(world.random.uniform(0.0, 0.1))
                with world.history.operation("release") as operation:
                    await locks.submit(Locks.unlock, session, "door")
                    operation.ok()
                assert token > 0
            except quorate.Refused, quorate.OutcomeUnknown:
                world.coverage["given up"] += 1
            await retry_until_success(lambda: locks.submit(Locks.close, session))  # noqa: B023 - awaited here


@pytest.mark.integration
def test_mutual_exclusion_holds_under_all_faults_on_paxos(simulate: Simulate) -> None:
    coverage = simulate(
        client=use_lock, model="lock", state_machine=Locks, protocol="paxos", seeds=[3, 4], duration_s=8, clients=3
    )
    assert coverage["acquire"] and coverage["release"] and coverage["waited"] and coverage["given up"]


def test_client_enables_tcp_keepalive_and_user_timeout() -> None:
    """The client waits for a silent server, because the queue may be long. Only TCP can detect a dead machine."""

    async def check_socket_options() -> None:
        request_received = asyncio.Event()

        async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            assert await reader.readline() == b"LOCK door\n"
            request_received.set()

        server = await asyncio.start_server(never_respond, "127.0.0.1", 0)
        client = LockClient([f"127.0.0.1:{server.sockets[0].getsockname()[1]}"])
        acquire_task = asyncio.create_task(client.lock("door").__aenter__())
        await asyncio.wait_for(request_received.wait(), 10)
        assert client._writer is not None
        connection = client._writer.get_extra_info("socket")
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        if sys.platform == "linux":
            assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 15_000
        acquire_task.cancel()
        await asyncio.wait([acquire_task])
        server.close()

    asyncio.run(check_socket_options())
