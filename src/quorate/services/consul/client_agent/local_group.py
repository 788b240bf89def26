"""An unreplicated `Group`, which lets a client agent run the servers' components on a store of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import Leadership, NodeId, Role
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import SINGLE_FLOW, CostFunction, Flows, ReadInfo, ReadOptions, RejectReason
from quorate.services.consul.store.store import ConsulStore


class LocalGroup:
    """Implements `Group` with one member, which is always the leader and applies commands without a log."""

    def __init__(self, store: ConsulStore, random: RandomSource, wall_ms: Callable[[], int]) -> None:
        self.node_id: NodeId = 0
        self.leadership = Leadership(Role.LEADER, self.node_id, 1, ready=True)
        self.random = random
        self.wall_ms = wall_ms
        self.on_applied: Callable[[Sequence[Any], Sequence[Any] | None], None] = lambda results, waiters: None
        self._store = store

    def apply(self, commands: Sequence[bytes], waiters: Sequence[Any] | None = None) -> list[Any]:
        """Apply commands at once, and return their results. The store is therefore always readable."""
        results: list[Any] = []
        while len(results) < len(commands):
            results += self._store.apply(commands[len(results) :], self.wall_ms())
        self.on_applied(results, waiters)
        return results

    def submit(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Any],
        term: int | None = None,
        flows: Flows = SINGLE_FLOW,
        cost: CostFunction | None = None,
    ) -> bool:
        asyncio.get_running_loop().call_soon(self.apply, commands, waiters)
        return True

    def defer_if_backlogged(self, flow: Hashable, resume: Callable[[], None]) -> bool:
        return False

    def read_index(self, callback: Callable[[bool], None]) -> None:
        callback(True)

    def read(self, options: ReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        callback(ReadInfo(options.level, 0, self.session_token()))

    def session_token(self) -> int:
        return self._store.index

    def format(self) -> int:
        return self._store.cluster_format

    def quorum_contact_ms(self) -> int:
        return self.now_ms()

    def now_ms(self) -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    def storage_shortage(self) -> RejectReason:
        return RejectReason.DISK_FULL

    def has_space_for(self, size_bytes: int) -> bool:
        return True

    def expedite_commit_notifications(self) -> None: ...

    def send_message(self, node: NodeId, message: bytes) -> None: ...

    def describe(self) -> GroupStatus:
        raise AssertionError("an agent forwards the requests about the cluster's status")
