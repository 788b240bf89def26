"""An in-process cluster of etcd frontends that share a `FakeLog`. Real clients connect from another thread."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from quorate.common.security.principal import Principal
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import FrontendConfig
from quorate.services.cluster_admin import ClusterChangeError, Member, Membership, MembershipChanges
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.frontend import EtcdFrontend
from quorate.services.etcd.service import create_service
from quorate.services.etcd.store.store import EtcdStore
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.fake_log import FakeGroup, FakeLog
from tests.support.node.status_documents import group_status

T = TypeVar("T")
M = TypeVar("M", bound=Message)

TICK_S = 0.02
CLUSTER_ID = "0123456789abcdef"


class FakeClusterAdmin:
    """A fake `quorate.services.cluster_admin.ClusterAdmin` for one node that applies every change immediately."""

    def __init__(self, cluster: FrontendCluster, node_id: int) -> None:
        self._cluster = cluster
        self._node_id = node_id
        self.change_error: ClusterChangeError | None = None
        """If set, every change fails with this error."""

    def is_authorized(self, principal: Principal, *, is_checked_by_service: bool = False) -> bool:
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

    async def update_address(self, node: int, address: str) -> None:
        self._check()
        self._cluster.members[node] = dataclasses.replace(self._cluster.members[node], address=address)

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
        cluster.add_replica(self.group, self.store, frontend)


class FrontendCluster(FakeLog):
    """A cluster of nodes 0, 1, ... in which node 0 is the initial leader. Use it only on its own event loop."""

    def __init__(self, size: int, options: EtcdConfig, **config: Any) -> None:
        super().__init__(leader=0, tick_s=TICK_S, yields_between_steps=False)
        self.voters = list(range(size))
        self.learners: list[int] = []
        self.members = {node: Member(node, f"127.0.0.1:{7000 + node}", name=f"node-{node}") for node in range(size)}
        self.divergent_voters: list[int] = []
        self.only_operators = False
        """If true, only operators may change the membership. No test client is one, because none has a certificate."""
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
            "quota": StorageQuota(2 << 30),
        }

    async def start(self) -> None:
        await super().start()
        for node in self.nodes:
            client = f"127.0.0.1:{node.frontend.port}"
            self.members[node.group.node_id] = dataclasses.replace(
                self.members[node.group.node_id], client_address=client
            )
        self._ticker.cancel()
        self._tick()

    def on_new_term(self) -> None:
        """Lose the pending submissions, as a real group does."""
        self.drop_pending()

    def describe(self, node_id: int) -> GroupStatus:
        return group_status(
            voters=self.voters,
            old_voters=[],
            learners=self.learners,
            commit_index=self.applied_index,
            applied_index=self.applied_index,
            divergent_voters=self.divergent_voters,
        )

    def set_overloaded(self, node: int, overloaded: bool) -> None:
        self.nodes[node].group.set_overloaded(overloaded)


class ClusterHarness:
    """A `FrontendCluster` that runs on an event loop in its own thread, with gRPC channels to its nodes."""

    def __init__(self, cluster: FrontendCluster, loop: asyncio.AbstractEventLoop) -> None:
        self.cluster = cluster
        self._loop = loop
        self._channels: dict[int, grpc.Channel] = {}

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(scaled(30))

    def run_on_loop(self, function: Callable[..., T], *values: Any) -> T:
        """Call `function` on the cluster's thread and return its result."""

        async def work() -> T:
            return function(*values)

        return self.run(work())

    def wait_for(self, condition: Callable[[FrontendCluster], bool], description: str) -> None:
        eventually(lambda: self.run_on_loop(condition, self.cluster), description)

    def advance_clock(self, by_ms: int) -> None:
        """Move the clock of node 0 forward, and tick its frontend before and after that.

        The frontend measures the age of the last batch from the first tick after it, so that tick must come first.
        """
        node = self.cluster.nodes[0]
        now_ms = node.group.now_ms

        def advance() -> None:
            node.frontend.tick(now_ms())
            node.group.now_ms = lambda: now_ms() + by_ms  # type: ignore[method-assign]
            node.frontend.tick(node.group.now_ms())

        self.run_on_loop(advance)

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
        return stub.future(message, timeout=scaled(20), metadata=tuple(metadata.items()))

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

    frontends = ClusterHarness(asyncio.run_coroutine_threadsafe(start(), loop).result(scaled(30)), loop)
    try:
        yield frontends
    finally:
        frontends.close()
        frontends.run(frontends.cluster.stop())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
    assert not frontends.cluster.errors, frontends.cluster.errors
