"""Coordinates a backup of a sharded cluster, which snapshots all groups at one logical instant (a *consistent cut*).

    coordinator                        leader of each group
    RESERVE                       ->   wakes the group, and keeps other snapshots of it from starting
    FREEZE, once all responded    ->   stops proposing
    RESUME, once all responded    ->   notes the end of its log, and proposes again; pins a snapshot when it has applied
                                       that index; confirms with a read index that it still leads the same term
    DESCRIBE, READ, RELEASE       ->   writes the snapshot to its disk, and returns it one chunk at a time

Consider the instant at which the coordinator has the last response to FREEZE. Every entry in the cut was proposed
before that instant, because its leader was already frozen. Every entry that was committed before that instant is in the
cut, because no other leader had taken over. So if the cut holds an entry, it also holds everything that the entry's
author could have seen: a `Prepare` for each `Commit`, and a `Release` for each `Adopt`. A power failure of all nodes
could leave the same state, and transactions and slot moves recover from it in the same way. Nothing has to be drained.

The freeze lasts for one round trip to the slowest leader, and waits for no disk. A leader ends it after
`FREEZE_TIMEOUT_S` at the latest, which fails the cut.

The cluster group is part of the cut, so the slot map fits the shards. The coordinator chooses the groups from an
earlier directory, and therefore checks afterwards that the directory in the cut lists no others.

A *partial* cut omits the shards that have no leader. The other shards still fit together as described above.

A cluster without shards needs no cut, unless the coordinator has no space for its own snapshots. The cut then covers
all groups, and a leader that lacks space too streams its snapshot from memory.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import NodeId
from quorate.net.peer.requests import AwaitedRequests
from quorate.node.backup.shard_recovery import shards_of
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.messages import BackupRequest, BackupResponse, BackupStep
from quorate.node.storage.snapshotter import SnapshotError
from quorate.services.membership.store import ClusterStore
from quorate.storage.backup import CHUNK_BYTES, BackupEncoder, BackupGroup

_log = logging.getLogger(__name__)

MAX_ATTEMPTS: Final = 4
RETRY_DELAY_S: Final = 0.25
POLL_INTERVAL_S: Final = 0.05
RESPONSE_TIMEOUT_S: Final = 1.5
STEP_TIMEOUT_S: Final = 3.0
"""The time in which a group must have a leader, and in which that leader must apply its log."""
EARLY_FAILURE_WAIT_S: Final = 5.0
"""How long a cut waits for its snapshots to be written. Until the backup's first byte, a failure can be retried."""
READ_ATTEMPTS: Final = 10
KEEP_ALIVE_INTERVAL_S: Final = 5.0


class _NoResponseError(SnapshotError):
    """A request or its response was lost."""


class _NoLeaderError(SnapshotError):
    """No replica of a group made a reservation in time."""


class BackupCoordinator:
    """Takes consistent cuts for the backups that this node serves, and matches responses to their requests."""

    def __init__(
        self,
        members: ClusterStore,
        random: RandomSource,
        send: Callable[[NodeId, BackupRequest], bool],
        is_reachable: Callable[[NodeId], bool],
    ) -> None:
        """`send` and `is_reachable` accept any member, including this node."""
        self.members = members
        self.send = send
        self._random = random
        self.requests: Final = AwaitedRequests[BackupResponse](random, is_reachable)
        """Each request is its own id, because it names its cut and the response echoes it."""

    async def take_cut(self, unsharded_groups: Collection[int] = (), *, is_partial: bool = False) -> Cut:
        """Return a cut that holds every write acknowledged before this call. The caller must close it.

        Args:
            unsharded_groups: The groups to include besides the cluster group and those with an explicit replica set.
            is_partial: Whether to omit the shards that have no leader, instead of failing.

        Raises:
            SnapshotError: Every attempt failed. The message names the group that failed the last one.
        """
        for attempt in range(1, MAX_ATTEMPTS + 1):
            cut = Cut(self, self._random.randrange(0, 1 << 63), is_partial)
            try:
                await cut.take(unsharded_groups)
            except SnapshotError as error:
                cut.close()
                _log.warning("attempt %d of %d to back up all shards failed: %s", attempt, MAX_ATTEMPTS, error)
                problem = error
            except BaseException:
                cut.close()
                raise
            else:
                return cut
            await asyncio.sleep(RETRY_DELAY_S)
        raise SnapshotError(f"no consistent backup could be taken in {MAX_ATTEMPTS} attempts: {problem}")

    async def exchange(self, node: NodeId, request: BackupRequest, timeout_s: float) -> BackupResponse | None:
        """Send a request once, and return the response, or None if there is none in time."""
        return await self.requests.exchange(node, request, partial(self.send, node, request), timeout_s)

    def on_response(self, node: NodeId, response: BackupResponse) -> None:
        self.requests.on_response(node, response.request, response)


class Cut:
    """One attempt at a consistent cut, and the snapshots that the leaders keep for it until `close`."""

    def __init__(self, coordinator: BackupCoordinator, cut_id: int, is_partial: bool) -> None:
        self.members = coordinator.members
        """The state of the cluster group. After `take`, it is the state in the cut."""
        self.leaders: dict[int, NodeId] = {}
        """The node that holds the snapshot of each group in the cut."""
        self.omitted_groups: list[int] = []
        """The groups of the shards that a partial cut lacks."""
        self._is_partial = is_partial
        self._coordinator = coordinator
        self._id = cut_id
        self._contacted: dict[tuple[NodeId, int], None] = {}
        """Each node and group for which a reservation may exist."""
        self._loop = asyncio.get_running_loop()
        self._keep_alive_at_s = self._loop.time() + KEEP_ALIVE_INTERVAL_S

    async def take(self, unsharded_groups: Collection[int] = ()) -> None:
        """Pin snapshots of the cluster group, of each group with an explicit replica set, and of `unsharded_groups`.

        Raises:
            SnapshotError: The cut failed.
        """
        # Concurrent backups take turns at the cluster group. Otherwise each could reserve half of the shards.
        await self._reserve(CLUSTER_GROUP)
        others = dict.fromkeys([*self.members.directory.replica_sets(), *unsharded_groups])
        await _run_all(self._reserve_or_omit(group) for group in others if group != CLUSTER_GROUP)
        groups = [CLUSTER_GROUP, *sorted(self.leaders.keys() - {CLUSTER_GROUP})]
        await _run_all(self._request(group, BackupStep.FREEZE) for group in groups)
        responses = await _run_all(self._request(group, BackupStep.RESUME, STEP_TIMEOUT_S) for group in groups)
        self.members = ClusterStore.deserialize(responses[0].data)
        expected = {CLUSTER_GROUP, *self.members.directory.replica_sets(), *unsharded_groups}
        if changed := expected.symmetric_difference([*groups, *self.omitted_groups]):
            raise SnapshotError(f"{self._name(min(changed))} was created or dropped during the backup")
        with suppress(TimeoutError):
            async with asyncio.timeout(EARLY_FAILURE_WAIT_S):
                await _run_all(map(self._describe, groups))

    async def stream(self, encoder: BackupEncoder) -> AsyncIterator[bytes]:
        """Yield the frames of all snapshots, with one chunk in memory at a time. Raises `SnapshotError`."""
        for group in sorted(self.leaders):
            snapshot = await self._describe(group)
            yield encoder.begin_snapshot(snapshot)
            for offset in itertools.count(0, CHUNK_BYTES):
                chunk = (await self._read(group, BackupStep.READ, offset)).data
                yield encoder.chunk(chunk)
                if len(chunk) < CHUNK_BYTES or offset + CHUNK_BYTES == snapshot.size_bytes:
                    break

    def close(self) -> None:
        """Let the leaders resume and release their snapshots. One that misses this does so after a timeout."""
        contacted, self._contacted = self._contacted, {}
        for node, group in contacted:
            self._coordinator.send(node, BackupRequest(self._id, group, BackupStep.RELEASE))

    async def _reserve_or_omit(self, group: int) -> None:
        try:
            await self._reserve(group)
        except _NoLeaderError as error:
            if group not in shards_of(self.members):
                raise
            if not self._is_partial:
                raise SnapshotError(f"{error}. `quorate snapshot save --partial` saves the other shards") from None
            self.omitted_groups.append(group)

    async def _reserve(self, group: int) -> None:
        """Ask the group's replicas in turn, until its leader has made a reservation."""
        deadline_s = self._loop.time() + STEP_TIMEOUT_S
        problem = f"{self._name(group)} has no leader that this node can reach; check it with `quorate status`"
        while not self.members.directory.is_dropped(group):
            replica_set = self.members.replica_set(group)
            for node in [*(self.members.core_members if replica_set is None else replica_set.replica_ids)]:
                self._contacted[node, group] = None
                request = BackupRequest(self._id, group, BackupStep.RESERVE)
                response = await self._coordinator.exchange(node, request, RESPONSE_TIMEOUT_S)
                if response is None or response.should_retry:
                    if response is not None and response.problem:
                        problem = f"{self._name(group)} on node {node}: {response.problem}"
                    continue
                self._check(node, response)
                self.leaders[group] = node
                return
            if self._loop.time() >= deadline_s:
                raise _NoLeaderError(problem)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _describe(self, group: int) -> BackupGroup:
        """Wait until the leader has written the group's snapshot, and return its description."""
        while True:
            if (snapshot := (await self._read(group, BackupStep.DESCRIBE)).snapshot) is not None:
                if snapshot.group != group:  # A data node must not supply the data of another service.
                    raise SnapshotError(f"node {self.leaders[group]} sent group {snapshot.group} instead of {group}")
                return snapshot
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _read(self, group: int, step: BackupStep, offset: int = 0) -> BackupResponse:
        """Make a request that is safe to repeat, so that a long download survives the loss of a connection."""
        if self._loop.time() >= self._keep_alive_at_s:
            self._keep_alive_at_s = self._loop.time() + KEEP_ALIVE_INTERVAL_S
            for other, node in self.leaders.items():
                self._coordinator.send(node, BackupRequest(self._id, other, BackupStep.KEEP_ALIVE))
        for _ in range(READ_ATTEMPTS - 1):
            try:
                return await self._request(group, step, offset=offset)
            except _NoResponseError:
                await asyncio.sleep(RETRY_DELAY_S)
        return await self._request(group, step, offset=offset)

    async def _request(
        self, group: int, step: BackupStep, timeout_s: float = RESPONSE_TIMEOUT_S, offset: int = 0
    ) -> BackupResponse:
        node = self.leaders[group]
        response = await self._coordinator.exchange(node, BackupRequest(self._id, group, step, offset), timeout_s)
        if response is None:
            raise _NoResponseError(f"{self._name(group)} on node {node}: the node did not respond")
        self._check(node, response)
        return response

    def _check(self, node: NodeId, response: BackupResponse) -> None:
        if response.problem:
            raise SnapshotError(f"{self._name(response.request.group)} on node {node}: {response.problem}")

    def _name(self, group: int) -> str:
        if (shard := shards_of(self.members).get(group)) is not None:
            return f"shard {shard}"
        return "the cluster group" if group == CLUSTER_GROUP else f"group {group}"


async def _run_all[T](coroutines: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run the coroutines concurrently. The first error cancels the others, so that a failed freeze ends at once."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
