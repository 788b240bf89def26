"""Tests the production coordinator, participant and resolver with a fault at every step of two-phase commit.

The stores are real, but there is no consensus, so that an outage of a month takes a few milliseconds.
"""

from __future__ import annotations

import asyncio
import enum
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from quorate.objects.protocol.session_token import NO_TOKEN
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.api import RejectReason
from quorate.services.objects.execution.background import Timeouts
from quorate.services.objects.execution.commits import FutureWaiter, Outcome, Waiter
from quorate.services.objects.routing.messages import AskOutcome, PreparePart, ResolveAttempts, ValidateReads
from quorate.services.objects.routing.shard_client import RequestLost
from quorate.services.objects.store.commands import Attempt, Command, Commit, Prepare, Sweep, object_slot
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.transactions.coordinator import AttemptFailed, Coordinator
from quorate.services.objects.transactions.participant import Participant
from quorate.services.objects.transactions.resolution import Resolver
from tests.support.objects.store_helpers import APPLES, NOW_MS, PEARS, apply, restore_store
from tests.support.zookeeper.frontend_cluster import on_simulated_loop

PRIMARY, PARTICIPANTS = 0, (1, 2)
MONTH_S = 30 * 86_400
decode = msgspec.msgpack.Decoder(Command).decode


class Fault(enum.Enum):
    """What happens to one request or command."""

    REFUSED = enum.auto()
    LOST = enum.auto()
    RESPONSE_LOST = enum.auto()
    LATE = enum.auto()
    """It seems to be lost, but takes effect after the participants have asked for the outcome."""
    PRIMARY_OUTAGE = enum.auto()
    PARTICIPANT_OUTAGE = enum.auto()


def now_ms() -> int:
    return NOW_MS + int(asyncio.get_running_loop().time() * 1000)


class Shard:
    """The only replica of a shard. It implements `Replica`."""

    def __init__(self, network: Network, store: ObjectsStore) -> None:
        self.network, self.store, self.is_up, self.has_quorum = network, store, True, True
        self.group = SimpleNamespace(
            random=network.random, wall_ms=now_ms, now_ms=now_ms, leadership=SimpleNamespace(term=1), submit=self._log
        )
        self.call_queues = SimpleNamespace(is_leader=lambda: True)
        self.quota = SimpleNamespace(rejects=lambda *_: False)
        self.resolver, self.participant = Resolver(cast(Any, self), cast(Any, network)), Participant(cast(Any, self))
        self.handlers: dict[type, Any] = {
            PreparePart: self.participant.on_prepare,
            ResolveAttempts: self.resolver.on_resolve,
            AskOutcome: self.resolver.on_ask_outcome,
        }
        self.session_token = lambda: NO_TOKEN
        self._tasks: list[asyncio.Task[None]] = []

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(asyncio.create_task(coroutine))
        if not self.is_up:
            self.crash()

    def crash(self) -> None:
        self.is_up = False
        for task in self._tasks:
            if not task.cancel() and not task.cancelled():
                task.result()

    async def read_index(self) -> bool:
        return self.has_quorum

    async def submit(self, command: bytes, term: int | None = None, rows: int = 0) -> Outcome:
        self._log([command], [waiter := FutureWaiter()])
        return await waiter.future

    def _log(self, commands: Sequence[bytes], waiters: Sequence[Waiter], *_: object) -> None:
        [command], [waiter], fault = map(decode, commands), waiters, self.network.next_fault()
        if isinstance(command, Prepare):
            self.network.prepare_counts[self, command.attempt] += 1
        if fault is None:
            waiter.on_applied(self.apply(command))
        elif fault is Fault.REFUSED:
            waiter.on_rejected(RejectReason.NO_LEADER)
        else:
            self.network.execute_unobserved(fault, lambda: self.apply(command))
            waiter.on_outcome_unknown()

    def apply(self, command: Command) -> Any:
        return apply(self.store, command, at_ms=now_ms())[0]


class Network:
    """Three shards, and the `ShardClient` and `ShardLocator` between them. Each request and command is one step."""

    def __init__(self, faults: dict[int, Fault]) -> None:
        self.random, self.timeouts = Random(0), Timeouts()
        self.shards = [Shard(self, ObjectsStore()) for _ in range(3)]
        self.faults, self._steps = faults, count()
        self.prepare_counts = Counter[object]()
        self.reported: dict[bytes, bool] = {}
        """Whether the transaction on each key has committed, if its coordinator claims to know."""

    def next_fault(self) -> Fault | None:
        fault = self.faults.pop(next(self._steps), None)
        if fault in (Fault.PRIMARY_OUTAGE, Fault.PARTICIPANT_OUTAGE):
            self.shards[PRIMARY if fault is Fault.PRIMARY_OUTAGE else PARTICIPANTS[0]].crash()
            return None
        return fault

    def execute_unobserved(self, fault: Fault, action: Callable[[], object]) -> None:
        if fault is Fault.RESPONSE_LOST:
            action()
        elif fault is Fault.LATE:
            asyncio.get_running_loop().call_later(2, action)

    def owner(self, slot: int) -> int:
        return PRIMARY

    def known_leader(self, shard: int) -> int:
        return shard

    async def on_wrong_shard(self, slot: int, shard: int) -> None:
        await asyncio.sleep(3)

    async def request(self, shard: int, request: object, resend: bool = True, **_: object) -> Any:
        def handle() -> Any:
            return asyncio.ensure_future(self.shards[shard].handlers[type(request)](request))

        while True:
            fault = self.next_fault()
            if not self.shards[shard].is_up:
                await asyncio.Future()
            if fault is not None:
                self.execute_unobserved(fault, handle)
            elif (response := await handle()) is not None:
                return response
            if not resend:
                raise RequestLost
            await asyncio.sleep(1)

    async def transact(self, key: bytes, conflicting_shard: int | None = None) -> None:
        """Write a key on every shard. The read on `conflicting_shard` is out of date."""
        primary = self.shards[PRIMARY]
        parts = {shard: Commit(((key, int(shard == conflicting_shard)),), ((key, b"new"),)) for shard in range(3)}
        own_part = parts.pop(PRIMARY)

        async def decide(attempt: Attempt) -> Outcome:
            commit = msgspec.structs.replace(own_part, attempt=attempt, participants=PARTICIPANTS)
            outcome = await primary.submit(msgspec.msgpack.encode(commit))
            await asyncio.sleep(0)  # A crash can cancel the coordinator here.
            return outcome

        coordinator = Coordinator(cast(Any, primary), cast(Any, self), cast(Any, self), primary.resolver)
        try:
            if (outcome := await coordinator.commit(0, parts, 0, decide)) is not None:
                self.reported[key] = isinstance(outcome, int)
        except AttemptFailed:
            self.reported[key] = False

    async def tick(self, *intervals_s: float) -> None:
        for interval_s in intervals_s:
            await asyncio.sleep(interval_s)
            for shard in self.shards:
                if shard.is_up:
                    if interval_s > 10:
                        shard.apply(Sweep(now_ms()))
                    shard.resolver.tick(now_ms())
                    shard.participant.tick(lambda _: self.shards[PRIMARY].is_up)

    async def recover(self) -> None:
        """Restart the shards that are down after a long outage, and wait until no attempt is left."""
        for _ in range(30):
            await self.tick(0.6)
            if not all(shard.is_up for shard in self.shards):
                await self.tick(1, MONTH_S, 6)
                for number, shard in enumerate(self.shards):
                    if not shard.is_up:
                        self.shards[number] = Shard(self, restore_store([*shard.store.snapshot()]))
            elif all(shard.resolver.is_idle() for shard in self.shards):
                break
        assert not any(shard.store.locks or shard.store.decisions.committed(1) for shard in self.shards)

    def has_committed(self, key: bytes) -> bool:
        outcomes = [shard.store.objects.get(key) is not None for shard in self.shards]
        assert outcomes == [self.reported.get(key, outcomes[PRIMARY])] * 3
        assert {*self.prepare_counts.values()} <= {1}
        return outcomes[PRIMARY]


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("conflicting_shard", [None, PRIMARY, PARTICIPANTS[1]])
def test_all_shards_agree_after_a_fault_at_any_step(fault: Fault, conflicting_shard: int | None) -> None:
    """Without a conflict, two transactions run together, so that a fault can hit one part of a batch of outcomes."""
    keys = [APPLES, PEARS] if conflicting_shard is None else [APPLES]

    async def scenario() -> None:
        for step in count():
            network = Network({step: fault})
            for key in keys:
                network.shards[PRIMARY].spawn(network.transact(key, conflicting_shard))
            await network.recover()
            await asyncio.sleep(3)  # for late messages
            await network.recover()
            outcomes = [*map(network.has_committed, keys)]
            assert conflicting_shard is None or not any(outcomes)
            for shard in network.shards:
                shard.crash()
            if network.faults:  # The run had fewer steps.
                assert all(outcomes) == (conflicting_shard is None)
                return

    on_simulated_loop(scenario)


@pytest.mark.parametrize("outage", ["silent", "log refuses", "log loses", "slot is moving"])
def test_prepared_participant_never_aborts_alone(outage: str) -> None:
    """The primary has committed. Neither time, nor many failed requests, nor a restart may release the locks."""

    async def scenario() -> None:
        network, attempt = Network({}), Attempt(b"attempt", 0, now_ms() + 10_000)
        primary, part = network.shards[PRIMARY], Commit((), ((APPLES, b"new"),))
        network.shards[1].apply(Prepare(attempt, part))
        primary.apply(msgspec.structs.replace(part, attempt=attempt, participants=(1,)))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(primary.resolver, "tick", lambda _: None)
            if outage == "silent":
                primary.crash()
            elif outage == "slot is moving":
                primary.store.ownership.set_state(0, 1, SlotState.NOT_OWNED)
            else:
                outcome = RejectReason.DISK_FULL if outage == "log refuses" else None
                patch.setattr(primary, "submit", lambda *_: asyncio.sleep(3, outcome))
            for _ in range(2):
                await network.tick(*[6] * (120 if outage == "silent" else 5), 12 * MONTH_S, 6, 6)
                assert network.shards[1].store.locks.is_write_locked(APPLES)
                network.shards[1].crash()
                network.shards[1] = Shard(network, restore_store([*network.shards[1].store.snapshot()]))
        primary.store.ownership.set_state(0, SLOT_COUNT, SlotState.OWNED)
        await network.recover()
        assert network.shards[1].store.objects.get(APPLES) is not None

    on_simulated_loop(scenario)


@pytest.mark.parametrize("key", [APPLES, PEARS])
@pytest.mark.parametrize("change", ["written", "prepared", "moved", "deposed"])
def test_participant_confirms_reads_only_if_all_are_current(key: bytes, change: str) -> None:
    async def scenario() -> None:
        shard, request = Network({}).shards[1], ValidateReads(((APPLES, 0), (PEARS, 0)))
        vote = await shard.participant.on_validate(request)
        assert vote is not None and vote.refusal is None
        write = Commit((), ((key, b"new"),))
        if change == "deposed":
            shard.has_quorum = False
        elif change == "moved":
            shard.store.ownership.set_state(object_slot(key), object_slot(key) + 1, SlotState.NOT_OWNED)
        else:
            shard.apply(write if change == "written" else Prepare(Attempt(b"attempt", 0, 0), write))
        vote = await shard.participant.on_validate(request)
        assert vote is None or vote.refusal is not None

    on_simulated_loop(scenario)
