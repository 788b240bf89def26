"""Examples of user-written state machines and clients, both correct and deliberately buggy."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, NoReturn

from examples.simulate_counter import Counter

from quorate import OutcomeUnknown, Refused
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import NodeExists, ZooKeeperError
from quorate.simulation import ClientWorld, Simulate, StateMachineClient


class Failed(Exception):
    """Raised in place of `pytest.fail` when a simulation reports a failure."""


def simulate() -> Simulate:
    """Return the equivalent of the `simulate` fixture, but with failures that a test can catch."""

    def fail(text: str) -> NoReturn:
        raise Failed(text)

    return Simulate(fail, "pytest here --simulate-seed {}".format)


class Register:
    """A register that supports the commands `write x`, `read` and `cas old new`."""

    def __init__(self) -> None:
        self.value = "null"

    def apply(self, command: bytes, time_ms: int) -> bytes:
        match command.decode().split():
            case ["write", value]:
                self.value = value
            case ["cas", old, new]:
                if self.value != old:
                    return b"false"
                self.value = new
            case _:
                return self.value.encode()
        return b"true"

    def snapshot(self) -> bytes:
        return self.value.encode()

    def restore(self, data: bytes) -> None:
        self.value = data.decode()


class RandomResultCounter(Counter):
    """A buggy counter that returns random results.

    The result is still a number, because a client that cannot parse it could fail before a second replica applies the
    command.
    """

    def apply(self, command: bytes, time_ms: int) -> bytes:
        super().apply(command, time_ms)
        return str(random.getrandbits(64)).encode()


class LocalClockCounter(Counter):
    """A buggy counter that reads the local clock, which affects its state but not its results."""

    def __init__(self) -> None:
        super().__init__()
        self.changed_at_s = 0.0

    def apply(self, command: bytes, time_ms: int) -> bytes:
        self.changed_at_s = time.perf_counter()
        return super().apply(command, time_ms)

    def snapshot(self) -> bytes:
        return f"{self.value} {self.changed_at_s}".encode()

    def restore(self, data: bytes) -> None:
        value, changed_at_s = data.split()
        self.value, self.changed_at_s = int(value), float(changed_at_s)


class IncompleteSnapshotCounter(Counter):
    """A buggy counter whose snapshot omits part of the state, so it behaves differently after a restore."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    def apply(self, command: bytes, time_ms: int) -> bytes:
        self.calls += 1
        super().apply(command, time_ms)
        return str(self.calls).encode()


class AdditiveRestoreCounter(Counter):
    """A buggy counter that adds the snapshot to its current value instead of replacing it."""

    def restore(self, data: bytes) -> None:
        self.value += int(data) + 1


class StaleStateCounter(Counter):
    """A buggy counter whose `restore` works on a new instance but keeps stale state on a used one."""

    def __init__(self) -> None:
        super().__init__()
        self.odd: list[int] = []

    def apply(self, command: bytes, time_ms: int) -> bytes:
        result = super().apply(command, time_ms)
        if self.value % 2 and self.value not in self.odd:
            self.odd.append(self.value)
        return result

    def snapshot(self) -> bytes:
        return " ".join(map(str, [self.value, *self.odd])).encode()

    def restore(self, data: bytes) -> None:
        self.value, *odd = map(int, data.split())
        self.odd += odd


class RaisingCounter(Counter):
    """A buggy counter that raises an exception once its value is 7."""

    def apply(self, command: bytes, time_ms: int) -> bytes:
        if self.value == 7:
            raise ZeroDivisionError("seven")
        return super().apply(command, time_ms)


class StrResultCounter(Counter):
    """A buggy counter that returns `str` instead of `bytes`."""

    def apply(self, command: bytes, time_ms: int) -> bytes:
        return "no bytes"  # type: ignore[return-value]


# --- clients -----------------------------------------------------------------------------------


async def increment_with_blind_retries(world: ClientWorld) -> None:
    """Buggy client that retries an increment whose outcome is unknown."""
    async with StateMachineClient(world.servers, world.random, timeout_s=0.5) as counter:
        while not world.stopping:
            with world.history.operation("increment") as operation:
                done = False
                while not done:
                    try:
                        operation.ok(int(await counter.call(b"increment")))
                        done = True
                    except Refused, OutcomeUnknown:
                        await asyncio.sleep(0.05)
            await asyncio.sleep(world.random.uniform(0.0, 0.1))


async def use_register(world: ClientWorld) -> None:
    """Read, write and compare-and-set one register, recording the history for the `register` model."""
    async with StateMachineClient(world.servers, world.random) as register:
        while not world.stopping:
            old, new = world.random.randrange(5), world.random.randrange(5)
            with suppress(Refused, OutcomeUnknown):
                await _use_register(world, register, world.random.choice(["read", "write", "cas"]), old, new)
            await asyncio.sleep(world.random.uniform(0.0, 0.2))


async def _use_register(world: ClientWorld, register: StateMachineClient, kind: str, old: int, new: int) -> None:
    if kind == "read":
        with world.history.operation("read") as operation:
            value = await register.call(b"read")
            operation.ok(None if value == b"null" else int(value))
    elif kind == "write":
        with world.history.operation("write", new) as operation:
            await register.call(b"write %d" % new)
            operation.ok()
    else:
        with world.history.operation("cas", [old, new]) as operation:
            operation.ok(await register.call(b"cas %d %d" % (old, new)) == b"true")


async def read_from_cache(world: ClientWorld) -> None:
    """Buggy client that serves reads from a cache, as if it were the only writer."""
    async with StateMachineClient(world.servers, world.random) as register:
        cached: int | None = None
        while not world.stopping:
            value = world.random.randrange(1000)
            try:
                if world.random.random() < 0.5:
                    with world.history.operation("write", value) as operation:
                        await register.call(b"write %d" % value)
                        operation.ok()
                        cached = value
                elif cached is not None:
                    with world.history.operation("read") as operation:
                        await asyncio.sleep(0.001)
                        operation.ok(cached)
            except Refused, OutcomeUnknown:
                pass
            await asyncio.sleep(world.random.uniform(0.0, 0.2))


# --- ZooKeeper clients -----------------------------------------------------------------------------------

AnyClient = Callable[[ClientWorld], Coroutine[Any, Any, None]]
Acquire = Callable[[ZooKeeperClient], Coroutine[Any, Any, bool]]


async def acquire(client: ZooKeeperClient) -> bool:
    try:
        await client.create("/lock", ephemeral=True)
    except NodeExists:
        return False
    return True


async def acquire_check_then_create(client: ZooKeeperClient) -> bool:
    """Buggy lock: another client can create the znode between the check and the creation."""
    if await client.exists("/lock") is not None:
        return False
    with suppress(NodeExists):
        await client.create("/lock", ephemeral=True)
    return True


def counting_client(lock: Acquire) -> Callable[[ClientWorld], Coroutine[Any, Any, None]]:
    """Return a client that increments /counter while it holds the lock."""

    async def client(world: ClientWorld) -> None:
        while not world.stopping:
            try:
                async with ZooKeeperClient(world.servers, world.random, timeout_ms=2_000) as zookeeper:
                    while not world.stopping:
                        await _count_once(world, zookeeper, lock)
                        await asyncio.sleep(world.random.uniform(0.0, 0.1))
            except ZooKeeperError:
                await asyncio.sleep(0.1)

    return client


async def _count_once(world: ClientWorld, zookeeper: ZooKeeperClient, lock: Acquire) -> None:
    with suppress(NodeExists):
        await zookeeper.create("/counter", b"0")
    if not await lock(zookeeper):
        # Normally this means that another client holds the lock.
        world.coverage["lock was taken"] += 1
        return
    with world.history.operation("increment") as operation:
        value, _ = await zookeeper.get("/counter")
        await zookeeper.set("/counter", b"%d" % (int(value) + 1))
        operation.ok(int(value) + 1)
    await zookeeper.delete("/lock")
    world.coverage["locks released"] += 1


async def read_zookeeper(world: ClientWorld) -> None:
    async with ZooKeeperClient(world.servers, world.random) as zookeeper:
        with world.history.operation("read") as operation:
            await zookeeper.sync("/counter")
            operation.ok(int((await zookeeper.get("/counter"))[0]))
