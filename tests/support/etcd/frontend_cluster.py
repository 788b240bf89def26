"""An in-process cluster of etcd frontends that share one log, without consensus, a peer network or disks.

The clients are real and connect over TCP from another thread. `FrontendCluster` gives tests controls that a real group
lacks: pausing the log, dropping or rejecting pending submissions, failing read index requests and changing the leader.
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

from quorate.common.runtime.random_source import RandomSource
from quorate.common.security.principal import Principal
from quorate.consensus.api.replica import Leadership, Role
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import ClusterChangeError, FrontendConfig, Member, Membership, MembershipChanges, RejectReason
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.frontend import EtcdFrontend
from quorate.services.etcd.service import create_service
from quorate.services.etcd.store.store import EtcdStore
from tests.support.e2e.cluster import eventually
from tests.support.fake_groups import FakeGroupBase
from tests.support.node.status_documents import group_status

T = TypeVar("T")
M = TypeVar("M", bound=Message)

TICK_S = 0.02
CLUSTER_ID = "0123456789abcdef"


class Submission(NamedTuple):
    """A batch of commands that a node has submitted and that has not been applied yet."""

    node: int
    commands: Sequence[bytes]
    waiters: Sequence[Any]
    term: int | None


class FakeGroup(FakeGroupBase):
    """A fake `quorate.services.api.Group` for one node."""

    def __init__(self, cluster: FrontendCluster, node_id: int) -> None:
        self._cluster = cluster
        self.node_id = node_id
        self.random: RandomSource = random.Random(node_id)
        self.leadership = cluster.leadership_of(node_id)
        self.submissions: list[int] = []
        """The number of commands in each submission."""
        self.read_index_count = 0

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        self.submissions.append(len(commands))
        self._cluster.log.append(Submission(self.node_id, commands, waiters, term))
        self._cluster.schedule()

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self.read_index_count += 1
        self._cluster.pending_read_indexes.append(callback)
        self._cluster.schedule()

    def on_not_admitted(self, waiters: Sequence[Any], reason: RejectReason) -> None:
        self._cluster.nodes[self.node_id].frontend.on_rejected(waiters, reason)

    def send_message(self, node: int, message: bytes) -> None:
        self._cluster.deliver(self.node_id, node, message)

    def quorum_contact_ms(self) -> int | None:
        return self.now_ms() if self.leadership.ready else None

    def now_ms(self) -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.now_ms()

    def describe(self) -> GroupStatus:
        applied_index = self._cluster.applied_index
        return group_status(
            voters=self._cluster.voters,
            old_voters=[],
            learners=self._cluster.learners,
            commit_index=applied_index,
            applied_index=applied_index,
            divergent_voters=self._cluster.divergent_voters,
        )


class FakeClusterAdmin:
    """A fake `quorate.services.api.ClusterAdmin` for one node that applies every change immediately."""

    def __init__(self, cluster: FrontendCluster, node_id: int) -> None:
        self._cluster = cluster
        self._node_id = node_id
        self.change_error: ClusterChangeError | None = None
        """If set, every change fails with this error."""

    def is_authorized(self, principal: Principal) -> bool:
        return not self._cluster.only_operators

    def operator_by_token(self, token: str) -> Principal | None:
        return None

    def members(self) -> list[Member]:
        return [*self._cluster.members.values()]

    def lags(self) -> dict[int, int]:
        raise NotImplementedError

    def membership(self) -> Membership:
        raise NotImplementedError

    def check_changes(self, changes: MembershipChanges) -> None:
        raise NotImplementedError

    async def apply_changes(self, changes: MembershipChanges) -> None:
        raise NotImplementedError

    async def sync_members(self) -> bool:
        return self._cluster.leader is not None

    async def add(self, address: str, *, is_voter: bool) -> int:
        self._check()
        node = max(self._cluster.members) + 1
        self._cluster.members[node] = Member(node, address, is_voter)
        return node

    async def promote(self, node: int) -> None:
        self._check()
        self._cluster.members[node] = dataclasses.replace(self._cluster.members[node], is_voter=True)

    async def remove(self, node: int) -> None:
        self._check()
        del self._cluster.members[node]

    async def transfer_leadership(self, node: int) -> None:
        self._check()
        self._cluster.set_leader(node)

    def reclaim_wal_space(self) -> bool:
        return True

    def _check(self) -> None:
        if self.change_error is not None:
            raise self.change_error


class FrontendNode:
    """One node of a `FrontendCluster`, with its store, its frontend and their fakes."""

    def __init__(self, cluster: FrontendCluster, node_id: int, config: FrontendConfig, options: EtcdConfig) -> None:
        service = create_service(options)
        self.store: EtcdStore = service.create_store()
        self.group = FakeGroup(cluster, node_id)
        self.cluster = FakeClusterAdmin(cluster, node_id)
        config = dataclasses.replace(config, cluster=self.cluster)
        frontend = service.create_frontend(self.store, self.group, config)
        assert isinstance(frontend, EtcdFrontend)
        self.frontend = frontend


class FrontendCluster:
    """A cluster of nodes 0, 1, ... in which node 0 is the initial leader. Use it only on its own event loop."""

    def __init__(self, size: int, options: EtcdConfig, **config: Any) -> None:
        self.leader: int | None = 0
        self.term = 1
        self.applied_index = 0
        self.voters = list(range(size))
        self.learners: list[int] = []
        self.members = {node: Member(node, f"127.0.0.1:{7000 + node}", name=f"node-{node}") for node in range(size)}
        self.divergent_voters: list[int] = []
        self.is_paused = False
        self.log: list[Submission] = []
        self.pending_read_indexes: list[Callable[[bool], None]] = []
        self.errors: list[BaseException] = []
        """Exceptions that the frontends raised, each of which indicates a bug."""
        self.only_operators = False
        """If true, only operators may change the membership. No test client is one, because none has a certificate."""
        self.isolated_nodes: set[int] = set()
        """Nodes whose incoming and outgoing messages are dropped."""
        self._is_scheduled = False
        self._ticker: asyncio.TimerHandle | None = None
        self.nodes = [
            FrontendNode(self, node, FrontendConfig(**{**self._config_of(node), **config}), options)
            for node in range(size)
        ]

    def _config_of(self, node: int) -> dict[str, Any]:
        host = "127.0.0.1"
        return {
            "host": host,
            "port": 0,
            "cluster_id": CLUSTER_ID,
        }

    async def start(self) -> None:
        asyncio.get_running_loop().set_exception_handler(self._record_error)
        for node in self.nodes:
            await node.frontend.start()
            await node.frontend.open()
            client = f"127.0.0.1:{node.frontend.port}"
            self.members[node.group.node_id] = dataclasses.replace(
                self.members[node.group.node_id], client_address=client
            )
        self.set_leader(self.leader)
        self._tick()

    async def stop(self) -> None:
        if self._ticker is not None:
            self._ticker.cancel()
        for node in self.nodes:
            node.group.admission.reject_queued(RejectReason.STOPPING)
            await node.frontend.stop()

    # --- Test controls -----------------------------------------------------------------------

    def set_leader(self, leader: int | None) -> None:
        """Make `leader` the leader in a new term. Pending submissions are lost, as in a real group."""
        self.leader = leader
        self.term += 1
        for node in self.nodes:
            node.group.leadership = self.leadership_of(node.group.node_id)
        self.drop_pending()
        for node in self.nodes:
            node.frontend.on_leadership_change(node.group.leadership)

    def transfer_leadership(self, leader: int) -> None:
        """Transfer leadership gracefully. Pending submissions go to the new leader, unless they are tied to a term."""
        pending = self._take_pending()
        self.set_leader(leader)
        for submission in pending:
            if submission.term is None:
                self.log.append(submission)
            else:
                self.nodes[submission.node].frontend.on_rejected(submission.waiters, RejectReason.NO_LEADER)

    def pause(self) -> None:
        """Stop applying commands and completing read index requests until `resume` is called."""
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        self.schedule()

    def drop_pending(self) -> None:
        """Drop the pending submissions and report their outcome as unknown."""
        for submission in self._take_pending():
            self.nodes[submission.node].frontend.on_outcome_unknown(submission.waiters)

    def reject_pending(self, reason: RejectReason) -> None:
        for submission in self._take_pending():
            self.nodes[submission.node].frontend.on_rejected(submission.waiters, reason)

    def fail_read_indexes(self) -> None:
        pending_read_indexes, self.pending_read_indexes = self.pending_read_indexes, []
        for callback in pending_read_indexes:
            callback(False)

    def set_overloaded(self, node: int, overloaded: bool) -> None:
        self.nodes[node].group.set_overloaded(overloaded)

    # --- Group implementation ------------------------------------------------------------------

    def leadership_of(self, node: int) -> Leadership:
        is_leader = node == self.leader
        return Leadership(Role.LEADER if is_leader else Role.FOLLOWER, self.leader, self.term, is_leader)

    def deliver(self, sender: int, receiver: int, message: bytes) -> None:
        if sender not in self.isolated_nodes and receiver not in self.isolated_nodes and receiver < len(self.nodes):
            asyncio.get_running_loop().call_soon(self.nodes[receiver].frontend.on_message, sender, message)

    def schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._apply)

    def _take_pending(self) -> list[Submission]:
        log, self.log = self.log, []
        for submission in log:
            self.nodes[submission.node].group.release(submission.waiters)
        return log

    def _apply(self) -> None:
        self._is_scheduled = False
        if self.is_paused:
            return
        for submitter, commands, waiters, _ in self._take_pending():
            self.applied_index += 1
            time_ms = self.nodes[0].group.wall_ms()  # A real leader stores this time in the entry.
            for node in self.nodes:
                local_waiters = waiters if node.group.node_id == submitter else None
                offset = 0
                while offset < len(commands):
                    results = node.store.apply(commands[offset:], time_ms)
                    if results:
                        node.frontend.on_applied(
                            results, local_waiters and local_waiters[offset : offset + len(results)]
                        )
                    offset += len(results)
        pending_read_indexes, self.pending_read_indexes = self.pending_read_indexes, []
        for callback in pending_read_indexes:
            callback(self.leader is not None)
        for node in self.nodes:
            node.group.admission.flush()

    def _tick(self) -> None:
        self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        for node in self.nodes:
            node.frontend.tick(node.group.now_ms())
            node.group.admission.flush()

    def _record_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.errors.append(context.get("exception") or RuntimeError(context["message"]))


class ClusterHarness:
    """A `FrontendCluster` that runs on an event loop in its own thread, with gRPC channels to its nodes."""

    def __init__(self, cluster: FrontendCluster, loop: asyncio.AbstractEventLoop) -> None:
        self.cluster = cluster
        self._loop = loop
        self._channels: dict[int, grpc.Channel] = {}

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(30)

    def run_on_loop(self, function: Callable[..., T], *values: Any) -> T:
        """Call `function` on the cluster's thread and return its result."""

        async def work() -> T:
            return function(*values)

        return self.run(work())

    def wait_for(self, condition: Callable[[FrontendCluster], bool], description: str) -> None:
        eventually(lambda: self.run_on_loop(condition, self.cluster), description)

    def channel(self, node: int = 0) -> grpc.Channel:
        if node not in self._channels:
            self._channels[node] = grpc.insecure_channel(f"127.0.0.1:{self.cluster.nodes[node].frontend.port}")
        return self._channels[node]

    def start_call(
        self, method: str, request: Message | bytes, response_type: type[M], node: int = 0, **metadata: str
    ) -> grpc.Future[M]:
        """Start a unary call and return its future."""
        message = request if isinstance(request, bytes) else request.SerializeToString()
        stub: grpc.UnaryUnaryMultiCallable[bytes, M] = self.channel(node).unary_unary(
            method, response_deserializer=response_type.FromString
        )
        return stub.future(message, timeout=20, metadata=tuple(metadata.items()))

    def call(self, method: str, request: Message | bytes, response_type: type[M], node: int = 0, **metadata: str) -> M:
        """Make a unary call and return the response. Raises `grpc.RpcError` if the call fails."""
        return self.start_call(method, request, response_type, node, **metadata).result()

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()


@contextmanager
def running_frontends(size: int = 1, options: EtcdConfig | None = None, **config: Any) -> Iterator[ClusterHarness]:
    """Run a cluster of frontends for the duration of the block, and then assert that none raised an exception."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def start() -> FrontendCluster:
        cluster = FrontendCluster(size, options or EtcdConfig(), **config)
        await cluster.start()
        return cluster

    frontends = ClusterHarness(asyncio.run_coroutine_threadsafe(start(), loop).result(30), loop)
    try:
        yield frontends
    finally:
        frontends.close()
        frontends.run(frontends.cluster.stop())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
    assert not frontends.cluster.errors, frontends.cluster.errors
