"""Provides a sharded simulated cluster for the tests of transactions, and the transactions that they run."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

import quorate
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import extend_to_slot
from quorate.services.objects.execution.result import STRONG_READ, ObjectReadOptions, RequestResult
from quorate.services.objects.shard import ShardFrontend
from tests.support.objects_cluster import Cell, SynchronizedCluster


@quorate.transaction
async def add(t: quorate.Transaction, amounts: dict[str, int]) -> list[int]:
    """Add an amount to each cell. A cell whose amount is 0 is only read."""
    cells = [(await t.get(Cell, key), n) for key, n in amounts.items()]
    return [cell.add(n) if n else cell.count() for cell, n in cells]


@quorate.transaction
async def transfer(t: quorate.Transaction, source: str, to: str) -> None:
    """Move one unit, even if the source becomes negative. The cells can be prefetched."""
    for key, n in ((source, -1), (to, 1)):
        cell = await t.get(Cell, key)
        cell.n = cell.count() + n


@quorate.transaction
async def follow(t: quorate.Transaction, pointer: str, keys: list[str]) -> str:
    """Increment the cell that `pointer` selects, and advance the pointer."""
    key = keys[(await t.get(Cell, pointer)).add(1) - 1]
    (await t.get(Cell, key)).add(1)
    return key


@quorate.transaction
async def create(t: quorate.Transaction, payer: str) -> str:
    (await t.get(Cell, payer)).add(1)
    return (await t.create(Cell, n=1)).key


@quorate.transaction
async def schedule(t: quorate.Transaction, keys: list[str], payer: str = "", name: str = "", delay: float = 0) -> None:
    """Schedule an increment of the cells: a call for one, a transaction for several, and a cancellation for none."""
    if payer:
        (await t.get(Cell, payer)).add(1)
    if len(keys) == 1:
        t.later(delay, name).call(Cell.add, keys[0], 1)
    elif keys:
        t.later(delay, name).run(add, dict.fromkeys(keys, 1))
    else:
        t.later(name=name).cancel()


class Bank(SynchronizedCluster):
    """A cluster that by default has three shards, each with a single replica on its own node."""

    def __init__(self, node_count: int = 3, shard_count: int = 3, replica_count: int = 1, **options: Any) -> None:
        super().__init__(served=(Cell, add, transfer, follow, create, schedule), node_count=node_count, **options)
        self._numbers = count()
        self.shard_ids = range(shard_count)
        self.sleep(1.5)
        if shard_count > 1:
            self.reshard(shard_count, replica_count)
            self.wait_until(lambda: all(len(self.replicas(shard)) == replica_count for shard in self.shard_ids))
            self.sleep(0.5)

    def key(self, shard: int, prefix: str = "cell") -> str:
        """Return a new key that belongs to a shard."""
        owner = next(iter(self.routers().values())).locator.final_owner
        slot = next(slot for slot in range(0, 1 << 14, 64) if owner(slot) == shard)
        return extend_to_slot(f"{prefix}-{next(self._numbers):06}", slot)

    def request_id(self, primary: int) -> str:
        return self.key(primary, str(self._wall_ms()))

    def account(self, shard: int, n: int = 10) -> str:
        key = self.key(shard)
        assert self.add(self.leader_of(shard), ObjectName("cell", key), n).problem is None
        return key

    def leading(self, shard: int) -> ShardFrontend:
        return self.shard(self.leader_of(shard), shard)

    def start(
        self,
        transaction: str,
        primary: int | str,
        *,
        node: int | None = None,
        is_retry: bool = False,
        timeout_s: float = 10,
        **arguments: object,
    ) -> asyncio.Future[RequestResult]:
        """Start a transaction. `primary` is a shard or a request id. By default, that shard's leader receives it."""
        if node is None:
            assert isinstance(primary, int)
            node = self.leader_of(primary)
        request_id = primary if isinstance(primary, str) else self.request_id(primary)
        running = self.frontend(node).run(
            transaction, json.dumps(arguments).encode(), request_id=request_id, is_retry=is_retry, timeout_s=timeout_s
        )
        return self.simulation.start(self.nodes.machine(node), running)

    def start_count(
        self, key: str, node: int | None = None, options: ObjectReadOptions = STRONG_READ
    ) -> asyncio.Future[RequestResult]:
        node = min(self.routers()) if node is None else node
        reading = self.frontend(node).call(ObjectName("cell", key), "count", b"{}", read_options=options)
        return self.simulation.start(self.nodes.machine(node), reading)

    def result(self, request: asyncio.Future[RequestResult]) -> RequestResult:
        self.simulation.step_while(lambda: not request.done())
        return request.result()

    def value(self, request: asyncio.Future[RequestResult]) -> Any:
        result = self.result(request)
        assert result.problem is None, result.problem
        return json.loads(result.value)

    def failure(self, request: asyncio.Future[RequestResult]) -> tuple[str, int | None]:
        """Return the code of a request's problem, and the shard that it names."""
        problem = self.result(request).problem
        assert problem is not None
        return problem.code, json.loads(problem.details).get("shard")

    def counts(self, *keys: str) -> list[int]:
        return [self.value(self.start_count(key)) for key in keys]

    def step_until(self, condition: Callable[[], object]) -> None:
        """Like `wait_until`, but stop at the first event after which the condition holds."""
        deadline_s = self.simulation.now_s + 30
        self.simulation.step_while(lambda: not condition() and self.simulation.now_s < deadline_s)
        assert condition()

    def restart(self, node: int) -> None:
        self.boot(node)
        self.wait_until(lambda: node in self.routers() and self.frontend(node).catalogue is not None)

    def settle(self, timeout_s: float = 1.5) -> None:
        """Wait until no lock, commit decision, task or request is left."""

        def is_settled(shard: ShardFrontend) -> bool:
            store = shard.store
            has_state = store.locks or store.decisions.committed(1) or store.tasks or shard.call_queues._locks
            return shard.is_idle() and not has_state and not shard._tasks._tasks

        self.wait_until(
            lambda: all(
                router.is_idle() and all(map(is_settled, router.shards.values())) for router in self.routers().values()
            ),
            timeout_s,
        )


class Gate:
    """Holds up the calls of an async method, on every node, for as long as `is_closed` returns true for them."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, cls: type, name: str, is_closed: Callable[..., object] = lambda *_: True
    ) -> None:
        self.is_closed = is_closed
        self.held_count = 0
        method: Callable[..., Awaitable[object]] = getattr(cls, name)

        async def gated(*args: object, **kwargs: object) -> object:
            self.held_count += bool(self.is_closed(*args))
            while self.is_closed(*args):  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            return await method(*args, **kwargs)

        monkeypatch.setattr(cls, name, gated)

    def open(self) -> None:
        self.is_closed = lambda *_: False
