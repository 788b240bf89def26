"""etcd doors of several nodes around one log in one process: a group without consensus, network or disk.

Clients are real: they connect over TCP, from another thread.  `DoorCluster` gives tests the levers that a real group
has no handle for: hold the log, lose or refuse what waits, fail barriers, move the leadership.
"""

from __future__ import annotations

import asyncio
import dataclasses
import random
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

import grpc
from google.protobuf.message import Message

from quorate.consensus.api.replica import Leadership, Role
from quorate.runtime.random_source import RandomSource
from quorate.security.principal import Principal
from quorate.services.api import DoorConfig, Member, NotDone, Refused
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.frontend import EtcdDoor
from quorate.services.etcd.service import make_service
from quorate.services.etcd.store.store import Store
from tests.support.e2e.cluster import eventually
from tests.support.fake_groups import NoFreshReads

T = TypeVar("T")
M = TypeVar("M", bound=Message)

TICK_S = 0.02
CLUSTER_ID = "0123456789abcdef"


class Submitted(NamedTuple):
    node: int
    commands: Sequence[bytes]
    waiters: Sequence[Any]
    generation: int | None


class FakeGroup(NoFreshReads):
    """One node's `quorate.services.api.Group`."""

    def __init__(self, cluster: DoorCluster, node_id: int) -> None:
        self._cluster = cluster
        self.node_id = node_id
        self.random: RandomSource = random.Random(node_id)
        self.leadership = cluster.leadership_of(node_id)
        self.is_congested = False
        self.submissions: list[int] = []
        """The number of commands in each."""
        self.barriers = 0

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Any], generation: int | None = None) -> None:
        self.submissions.append(len(commands))
        self._cluster.log.append(Submitted(self.node_id, commands, waiters, generation))
        self._cluster.schedule()

    def barrier(self, done: Callable[[bool], None]) -> None:
        self.barriers += 1
        self._cluster.asked.append(done)
        self._cluster.schedule()

    def congested(self) -> bool:
        return self.is_congested

    def tell(self, node: int, note: bytes) -> None:
        self._cluster.tell(self.node_id, node, note)

    def quorum_contact_ms(self) -> int | None:
        return self.now_ms() if self.leadership.ready else None

    def now_ms(self) -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.now_ms()

    def describe(self) -> dict[str, Any]:
        position = self._cluster.position
        return {
            "voters": self._cluster.voters,
            "old_voters": [],
            "learners": self._cluster.learners,
            "commit_index": position,
            "applied_index": position,
            "divergent_voters": self._cluster.differing,
        }


class FakeCluster:
    """One node's `quorate.services.api.Cluster`: whatever is asked for is done at once."""

    def __init__(self, cluster: DoorCluster, node_id: int) -> None:
        self._cluster = cluster
        self._node_id = node_id
        self.forbids: NotDone | None = None
        """What every change is refused with."""

    def permits(self, who: Principal) -> bool:
        return not self._cluster.only_operators

    def operator_by_token(self, token: str) -> Principal | None:
        return None

    def members(self) -> list[Member]:
        return [*self._cluster.members.values()]

    async def catch_up(self) -> bool:
        return self._cluster.leader is not None

    async def add(self, address: str, *, votes: bool) -> int:
        self._check()
        node = max(self._cluster.members) + 1
        self._cluster.members[node] = Member(node, address, votes)
        return node

    async def promote(self, node: int) -> None:
        self._check()
        self._cluster.members[node] = dataclasses.replace(self._cluster.members[node], votes=True)

    async def remove(self, node: int) -> None:
        self._check()
        del self._cluster.members[node]

    async def hand_over(self, node: int) -> None:
        self._check()
        self._cluster.lead(node)

    def free_log(self) -> bool:
        return True

    def _check(self) -> None:
        if self.forbids is not None:
            raise self.forbids


class DoorNode:
    def __init__(self, cluster: DoorCluster, node_id: int, config: DoorConfig, options: EtcdOptions) -> None:
        service = make_service(options)
        self.store: Store = service.create_store()
        self.group = FakeGroup(cluster, node_id)
        self.cluster = FakeCluster(cluster, node_id)
        config = dataclasses.replace(config, cluster=self.cluster)
        door = service.create_door(self.store, self.group, config)
        assert isinstance(door, EtcdDoor)
        self.door = door


class DoorCluster:
    """Nodes 0, 1, ...; node 0 leads.  Used on its own loop only."""

    def __init__(self, size: int, options: EtcdOptions, **config: Any) -> None:
        self.leader: int | None = 0
        self.generation = 1
        self.position = 0
        self.voters = list(range(size))
        self.learners: list[int] = []
        self.members = {node: Member(node, f"127.0.0.1:{7000 + node}", name=f"node-{node}") for node in range(size)}
        self.differing: list[int] = []
        self.held = False
        self.log: list[Submitted] = []
        self.asked: list[Callable[[bool], None]] = []
        self.errors: list[BaseException] = []
        """What doors raised: always a bug."""
        self.only_operators = False
        """Nobody here may change the members, since nobody has a certificate."""
        self.cut: set[int] = set()
        """Nodes whose notes get lost."""
        self._due = False
        self._ticker: asyncio.TimerHandle | None = None
        self.nodes = [
            DoorNode(self, node, DoorConfig(**{**self._config_of(node), **config}), options) for node in range(size)
        ]

    def _config_of(self, node: int) -> dict[str, Any]:
        host = "127.0.0.1"
        return {
            "host": host,
            "port": 0,
            "cluster_id": CLUSTER_ID,
        }

    async def start(self) -> None:
        asyncio.get_running_loop().set_exception_handler(self._note_error)
        for node in self.nodes:
            await node.door.start()
            await node.door.open()
            client = f"127.0.0.1:{node.door.port}"
            self.members[node.group.node_id] = dataclasses.replace(self.members[node.group.node_id], client=client)
        self.lead(self.leader)
        self._tick()

    async def stop(self) -> None:
        if self._ticker is not None:
            self._ticker.cancel()
        for node in self.nodes:
            await node.door.stop()

    # --- levers ------------------------------------------------------------------------------

    def lead(self, leader: int | None) -> None:
        """Make this node the leader, in a new generation; what waits is lost, as with a real group."""
        self.leader = leader
        self.generation += 1
        for node in self.nodes:
            node.group.leadership = self.leadership_of(node.group.node_id)
        self.lose()
        for node in self.nodes:
            node.door.leadership_changed(node.group.leadership)

    def hand_over(self, leader: int) -> None:
        """Make this node the leader while nothing is under way: what waits is for it, unless it names a generation."""
        waiting = self._take()
        self.lead(leader)
        for submitted in waiting:
            if submitted.generation is None:
                self.log.append(submitted)
            else:
                self.nodes[submitted.node].door.refused(submitted.waiters, Refused.NO_LEADER)

    def hold(self) -> None:
        """Apply nothing, and answer no barrier, until `release`."""
        self.held = True

    def release(self) -> None:
        self.held = False
        self.schedule()

    def lose(self) -> None:
        """Everything that waits gets no answer, though it may have been applied: here, it is not."""
        for submitted in self._take():
            self.nodes[submitted.node].door.lost(submitted.waiters)

    def refuse(self, why: Refused) -> None:
        for submitted in self._take():
            self.nodes[submitted.node].door.refused(submitted.waiters, why)

    def fail_barriers(self) -> None:
        asked, self.asked = self.asked, []
        for done in asked:
            done(False)

    def congest(self, node: int, congested: bool) -> None:
        self.nodes[node].group.is_congested = congested
        if not congested:
            self.nodes[node].door.relieved()

    # --- the group's side ----------------------------------------------------------------------

    def leadership_of(self, node: int) -> Leadership:
        leads = node == self.leader
        return Leadership(Role.LEADER if leads else Role.FOLLOWER, self.leader, self.generation, leads)

    def tell(self, sender: int, receiver: int, note: bytes) -> None:
        if sender not in self.cut and receiver not in self.cut and receiver < len(self.nodes):
            asyncio.get_running_loop().call_soon(self.nodes[receiver].door.told, sender, note)

    def schedule(self) -> None:
        if not self._due:
            self._due = True
            asyncio.get_running_loop().call_soon(self._apply)

    def _take(self) -> list[Submitted]:
        log, self.log = self.log, []
        return log

    def _apply(self) -> None:
        self._due = False
        if self.held:
            return
        for submitter, commands, waiters, _ in self._take():
            self.position += 1
            time_ms = self.nodes[0].group.wall_ms()  # the entry's: a real leader writes it there
            for node in self.nodes:
                own = waiters if node.group.node_id == submitter else None
                place = 0
                while place < len(commands):
                    results = node.store.apply(commands[place:], time_ms)
                    if results:
                        node.door.applied(results, own and own[place : place + len(results)])
                    place += len(results)
        asked, self.asked = self.asked, []
        for done in asked:
            done(self.leader is not None)

    def _tick(self) -> None:
        self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        for node in self.nodes:
            node.door.tick(node.group.now_ms())

    def _note_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.errors.append(context.get("exception") or RuntimeError(context["message"]))


class Doors:
    """A cluster on a loop in a thread of its own, and clients of it."""

    def __init__(self, cluster: DoorCluster, loop: asyncio.AbstractEventLoop) -> None:
        self.cluster = cluster
        self._loop = loop
        self._channels: dict[int, grpc.Channel] = {}

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(30)

    def pull(self, lever: Callable[..., T], *values: Any) -> T:
        """Call it on the cluster's own thread."""

        async def work() -> T:
            return lever(*values)

        return self.run(work())

    def wait_for(self, what: Callable[[DoorCluster], bool], meaning: str) -> None:
        eventually(lambda: self.pull(what, self.cluster), meaning)

    def channel(self, node: int = 0) -> grpc.Channel:
        if node not in self._channels:
            self._channels[node] = grpc.insecure_channel(f"127.0.0.1:{self.cluster.nodes[node].door.port}")
        return self._channels[node]

    def begin(
        self, method: str, request: Message | bytes, kind: type[M], node: int = 0, **metadata: str
    ) -> grpc.Future[M]:
        """Begin a unary call."""
        message = request if isinstance(request, bytes) else request.SerializeToString()
        ask: grpc.UnaryUnaryMultiCallable[bytes, M] = self.channel(node).unary_unary(
            method, response_deserializer=kind.FromString
        )
        return ask.future(message, timeout=20, metadata=tuple(metadata.items()))

    def ask(self, method: str, request: Message | bytes, kind: type[M], node: int = 0, **metadata: str) -> M:
        """Make a unary call.  Raises grpc.RpcError."""
        return self.begin(method, request, kind, node, **metadata).result()

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()


@contextmanager
def serving(size: int = 1, options: EtcdOptions | None = None, **config: Any) -> Iterator[Doors]:
    """Start doors, stop them in the end, and check that none of them raised anything."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def start() -> DoorCluster:
        cluster = DoorCluster(size, options or EtcdOptions(), **config)
        await cluster.start()
        return cluster

    doors = Doors(asyncio.run_coroutine_threadsafe(start(), loop).result(30), loop)
    try:
        yield doors
    finally:
        doors.close()
        doors.run(doors.cluster.stop())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
    assert not doors.cluster.errors, doors.cluster.errors
