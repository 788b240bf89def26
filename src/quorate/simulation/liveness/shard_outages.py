"""Takes the quorum from one shard between two steps of a commit or a slot move, for longer than every timeout.

These outages test the limits of the promise of availability. The other shards must not give up on the lost one: a
participant keeps its locks, and a source its frozen rows. A client checks that:

- the objects that are neither locked nor moving are served, on every shard that still has a quorum;
- a read of any other object returns its latest state, or fails by its deadline;
- afterwards, the transaction has taken effect on all shards or on none, and no write is lost.

`invariants.shards` compares the outcomes on the shards throughout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import combinations, count
from random import Random
from types import MappingProxyType
from typing import Final

import msgspec

from quorate.errors import OutcomeUnknown, Refused
from quorate.objects.protocol.slots import key_slot
from quorate.services.common.shard_map import ShardId, ShardMap, balanced_ranges
from quorate.services.objects.store.commands import Adopt, Attempt, Command, Commit, Prepare, Release
from quorate.simulation.faults.hung_disk import can_serve_without
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.machine import EPOCH_MS
from quorate.simulation.runtime.plan import Outage, OutageKind
from quorate.simulation.runtime.violation import Violation, format_error
from quorate.simulation.workloads.objects.fixtures import Cell, touch_all
from quorate.simulation.workloads.objects.probes import MAX_TRANSACTION_SHARDS, key_per_shard
from quorate.simulation.workloads.objects.releases import migrated_cell
from quorate.simulation.workloads.objects.transport import SimulatedObjects, until_done

SHARD_OUTAGE_WEIGHTS: Final[Mapping[OutageKind, int]] = MappingProxyType(
    {
        "primary-after-prepare": 1,
        "primary-after-commit": 4,
        "participant-after-commit": 1,
        "source-after-release": 1,
        "target-after-release": 2,
        "source-after-adopt": 1,
    }
)
"""Each kind names the shard that is lost, and the command after which that happens."""
SHARD_OUTAGE_S: Final = 80.0
"""Outlasts the longest request, the retention of results, the delivery of a task and idle HTTP connections."""
CLIENT_HOST: Final = "10.0.4.1"
TIMEOUT_S: Final = 10.0
"""The client's default timeout."""
MAX_STALL_S: Final = 15.0
RECOVERY_TIMEOUT_S: Final = 90.0
"""The time for the checks, and for everything before and after the outage."""


class ShardOutage:
    """Runs one outage of these kinds on a settled cluster. `servers` are the addresses of the objects service."""

    def __init__(self, world: World, outage: Outage, servers: Collection[str]) -> None:
        self._world = world
        self._simulation = world.simulation
        self._outage = outage
        self._name = f"{outage.kind}-{world.simulation.now_s:.0f}"
        self._random = Random(f"{world.simulation.seed}/{outage.kind}")
        self._objects = SimulatedObjects(
            [*servers], self._random, wall_clock=lambda: EPOCH_MS / 1000 + world.simulation.now_s
        )
        self._lost_nodes: tuple[int, ...] = ()
        self._moving_slots = range(0)
        self._undos: list[Undo] = []
        self._versions: dict[str, int] = {}
        """The lowest version that a read of each cell may return."""
        self._progress = "writing the cells"

    def run(self) -> None:
        simulation = self._simulation
        task = simulation.start(simulation.boot(CLIENT_HOST, "objects-client"), self._run_client(), "client")
        deadline_s = simulation.now_s + self._outage.for_s + RECOVERY_TIMEOUT_S
        simulation.step_while(lambda: not task.done() and simulation.now_s < deadline_s)
        if not task.done():
            raise self._violation("liveness", f"the client is still {self._progress}")
        if (error := task.exception()) is not None:
            raise error if isinstance(error, Violation) else self._violation("client failed", format_error(error))
        simulation.kill(CLIENT_HOST)

    def _violation(self, check: str, text: str) -> Violation:
        return Violation(check, f"{text}, in the outage {self._outage.kind} of nodes {[*self._lost_nodes]}")

    def _map(self) -> ShardMap:
        shard_map = self._world.shards.shard_map()
        assert shard_map is not None
        return shard_map

    def _first_key_to_move(self) -> str:
        """Return a key in the first slot that an additional shard will receive."""
        shard_map = self._map()
        target = balanced_ranges(shard_map.ranges, [*shard_map.groups, max(shard_map.groups) + 1])
        slot = msgspec.structs.replace(shard_map, target=target).pending_moves()[0].start
        return next(key for number in count() if key_slot(key := f"{number}-{self._name}") == slot)

    # --- the client --------------------------------------------------------------------------

    async def _run_client(self) -> None:
        world, objects = self._world, self._objects
        is_commit = self._outage.kind.startswith(("primary", "participant"))
        if is_commit and len(self._map().groups) == 1:
            return  # A fault has merged all shards.
        bystanders = [*key_per_shard(world, f"{self._name}-other"), *([] if is_commit else [self._first_key_to_move()])]
        await asyncio.gather(*map(self._write, bystanders))
        locked = key_per_shard(world, self._name)[:MAX_TRANSACTION_SHARDS] if is_commit else []
        self._progress = "waiting for the step"
        world.shards.invariants.on_command.append(self._on_command)
        if is_commit:
            # The caller's own key makes a retry safe even after the outage.
            run = partial(objects.run, touch_all, self._name, [], locked, 1, idempotency_key=self._name)
            while not self._lost_nodes:
                with suppress(Refused, OutcomeUnknown):
                    await run()
                await asyncio.sleep(1.0)
            self._versions |= dict.fromkeys(locked, int(self._outage.kind.endswith("commit")))
        else:
            shard_count = len(self._map().groups) + 1
            while not self._lost_nodes:
                self._simulation.after(0.0, world.shards.request, lambda operations: operations.reshard(shard_count))
                await asyncio.sleep(1.0)
        self._progress = "checking the cells"
        await self._check_cells(bystanders)
        await asyncio.sleep(self._outage.for_s)
        await self._check_cells(bystanders)
        self._simulation.after(0.0, self._end)
        self._progress = "waiting for the cluster to recover"
        if is_commit:
            await until_done(run)
        sizes = await asyncio.gather(*[until_done(partial(self._read, key)) for key in [*locked, *bystanders]])
        if any(size != 1 for size in sizes[: len(locked)]):
            raise self._violation("atomicity", f"one transaction has left its cells at versions {sizes[: len(locked)]}")

    async def _check_cells(self, bystanders: Collection[str]) -> None:
        await asyncio.gather(*[self._check_cell(key, is_locked=key not in bystanders) for key in self._versions])

    async def _check_cell(self, key: str, *, is_locked: bool) -> None:
        slot = key_slot(key)
        shard = self._map().owner(slot)
        must_serve = not is_locked and slot not in self._moving_slots and self._has_quorum(shard, self._lost_nodes)
        try:
            async with asyncio.timeout(MAX_STALL_S if must_serve else TIMEOUT_S + 1):
                await (self._write(key) if must_serve else self._read(key))
        except Refused:
            self._world.coverage["reads refused in shard outages"] += 1
        except TimeoutError:
            if must_serve:
                raise self._violation("stall", f"shard {shard} has a quorum, but does not serve {key}") from None
            raise self._violation("deadline", f"a read of {key} has outlasted the client's timeout") from None
        self._world.coverage["writes served in shard outages"] += must_serve

    async def _write(self, key: str) -> None:
        version = await until_done(partial(self._objects.call, Cell.touch, key, ""))
        self._check_version(key, version - 1)
        self._versions[key] = version

    async def _read(self, key: str) -> int:
        version = (await self._objects.get(migrated_cell(self._world.cluster), key)).size
        self._check_version(key, version)
        return version

    def _check_version(self, key: str, version: int) -> None:
        if version < self._versions.get(key, 0):
            raise self._violation(
                "strong read", f"{key} has version {version}, expected at least {self._versions[key]}"
            )

    # --- the fault ---------------------------------------------------------------------------

    def _on_command(self, node: int, shard: ShardId, command: Command) -> None:
        """Begin the outage if the first replica has just applied the chosen step, before it can tell another node."""
        part = command.commit if isinstance(command, Prepare) else command
        if isinstance(part, Commit) and self._name.encode() not in msgspec.msgpack.encode(part):
            return  # It belongs to a task that the workload has left.
        match self._outage.kind, command:
            case "primary-after-prepare", Prepare(attempt):
                self._begin(self._map().owner(attempt.primary_slot), [shard])
            case "primary-after-commit", Commit(attempt=Attempt(), participants=participants):
                self._begin(shard, participants)
            case "participant-after-commit", Commit(attempt=Attempt(), participants=participants):
                self._begin(self._random.choice(participants), [shard])
            case "source-after-release", Release(move):
                self._begin(move.source, [move.target])
            case "target-after-release", Release(move):
                self._begin(move.target, [move.source])
            case "source-after-adopt", Adopt(move, source=source) if source is not None:
                self._begin(move.source, [move.target])
        if self._lost_nodes and isinstance(command, Release | Adopt):
            self._moving_slots = range(command.move.start, command.move.end)

    def _begin(self, shard: ShardId, partners: Collection[ShardId]) -> None:
        """Isolate a shard's leader and enough of its followers. If the placement allows, its partners keep working."""
        world, group = self._world, self._map().groups[shard]
        world.shards.invariants.on_command.remove(self._on_command)
        voters, leader = world.operator.voters(group), world.leader(group)
        candidates = [
            nodes
            for size in range(1, len(voters) + 1)
            for nodes in combinations(voters, size)
            if (leader in nodes or leader not in voters) and not self._has_quorum(shard, nodes)
        ]
        lost = max(candidates, key=lambda nodes: sum(self._has_quorum(partner, nodes) for partner in partners))
        self._lost_nodes = lost
        links = [(host, other) for host in map(node_host, lost) for other in world.node_hosts() if other != host]
        self._undos.append(world.fault_state.cut([*links, *((target, source) for source, target in links)]))
        if self._random.random() < 0.5:
            self._simulation.after(0.0, lambda: self._undos.extend(world.crash(node, power_loss=True) for node in lost))
        world.coverage[f"{self._outage.kind} outages"] += 1
        world.coverage["shard outages with a working partner"] += any(self._has_quorum(each, lost) for each in partners)
        world.record_trace("fault", f"{self._outage.kind}: shard {shard} loses nodes {[*lost]}")

    def _has_quorum(self, shard: ShardId, lost_nodes: Collection[int]) -> bool:
        return can_serve_without(self._world, lost_nodes, self._map().groups[shard])

    def _end(self) -> None:
        for undo in self._undos:
            undo()
        self._world.record_trace("fault", f"{self._outage.kind} ends")
