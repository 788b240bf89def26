"""Sends snapshots to peers, and loads them into a group's store, at startup or after a peer has sent one.

`snapshotter` takes the snapshots, and `net.peer.snapshot_transfer` implements the wire protocol.

A follower that fills up before the others cannot store the entries that it has missed, so it never sees the deletions
that follow them. It therefore asks the leader for a snapshot that fits, and installs it like any other.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.consensus.api.replica import SendSnapshot, SnapshotReceived, SnapshotSent
from quorate.net.peer.handshake import Handshake
from quorate.net.peer.handshake_messages import HandshakeError
from quorate.net.peer.snapshot_transfer import SnapshotOffer, SnapshotTransferError, SuspectSnapshotError, send_snapshot
from quorate.net.peer.transport import PeerTransport
from quorate.node.monitoring.metrics import NodeMetrics
from quorate.node.replication.decode_check import decoding
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import SnapshotRequest
from quorate.node.replication.outbox import Outbox
from quorate.node.replication.snapshot_header import SnapshotHeader, decode_header, read_header
from quorate.node.storage.disk_space import DiskSpace
from quorate.node.storage.snapshotter import RETRY_DELAY_MS, Snapshotter, find_snapshot
from quorate.services.api import SnapshotLoader, Store
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

REQUEST_INTERVAL_MS = 1_000
"""How often a follower without space asks the leaders for snapshots."""


class SnapshotTransfers:
    """Sends the snapshots of a node's groups to peers, and installs those that peers have sent."""

    def __init__(
        self,
        *,
        groups: Mapping[int, ReplicatedGroup],
        snapshotter: Snapshotter,
        snapshots: SnapshotStore,
        wal: WriteAheadLog,
        space: DiskSpace,
        driver: Driver,
        outbox: Outbox,
        links: PeerTransport,
        handshake: Handshake,
        metrics: NodeMetrics,
        scheduler: Scheduler,
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._groups = groups
        self._snapshotter = snapshotter
        self._snapshots = snapshots
        self._wal = wal
        self._space = space
        self._driver = driver
        self._outbox = outbox
        self._links = links
        self._handshake = handshake
        self._metrics = metrics
        self._scheduler = scheduler
        self._on_failure = on_failure
        self._install_targets: dict[int, int] = {}
        """The index of the newest snapshot to install, for each group with an installation in progress."""
        self._install_tasks: dict[int, asyncio.Task[None]] = {}
        self._transfers = Counter[tuple[int, int]]()
        """The number of snapshots that are being sent, by group ID and peer."""
        self._next_request_ms = 0
        self._next_warning_ms = 0

    def tick(self, now_ms: int) -> None:
        """On a full disk, ask the leaders for the snapshots that would free space, or replace data that did not fit."""
        if not self._space.is_full() or now_ms < self._next_request_ms:
            return
        self._next_request_ms = now_ms + REQUEST_INTERVAL_MS
        for group_id, group in self._groups.items():
            leader = group.leadership.leader
            if leader is None or leader == group.node_id or group.is_installing():
                continue
            if max_bytes := self._space.wanted_snapshot_bytes(group):
                self._outbox.send(group_id, leader, SnapshotRequest(group.replica.status().commit_index, max_bytes))
                self._driver.schedule()

    def remove_group(self, group_id: int) -> list[asyncio.Task[None]]:
        """Forget a group that is no longer running. Cancel and return the tasks that still use its store or files."""
        tasks = self._snapshotter.remove_group(group_id)
        if (task := self._install_tasks.get(group_id)) is not None:
            task.cancel()
            tasks.append(task)
        return tasks

    async def stop(self) -> None:
        """Abandon the installations in progress."""
        for task in self._install_tasks.values():
            task.cancel()
        if self._install_tasks:
            await asyncio.wait(self._install_tasks.values())

    def _is_running(self, group: ReplicatedGroup) -> bool:
        return self._groups.get(group.group_id) is group

    # --- loading -----------------------------------------------------------------------------

    async def restore(self, group_id: int, store: Store, index: int) -> tuple[SnapshotInfo, SnapshotHeader]:
        """At startup, load the snapshot at `index`, which is where the group's log begins.

        Newer snapshots that the WAL has not recorded yet are ignored.

        Raises:
            CorruptDataError: The snapshot is missing.
            CorruptSnapshotError: The snapshot file is corrupt.
            UnknownFormatError: This release cannot decode the snapshot.
        """
        info = find_snapshot(self._snapshots, group_id, index)
        with decoding(info.path):
            header, loader = await self._load_chunks(store, info)
            loader.finish()
        return info, header

    def install(self, group_id: int, index: int) -> None:
        """Load the snapshot at `index` into the group's store, once the WAL has durably recorded it."""
        group = self._groups[group_id]
        self._driver.when_durable(lambda: self._start_install(group, index))

    def _start_install(self, group: ReplicatedGroup, index: int) -> None:
        """Start replacing a running group's store in a background task.

        If a newer snapshot is requested in the meantime, it supersedes this one. The group resumes only from the
        newest.
        """
        if not self._is_running(group):
            return
        self._install_targets[group.group_id] = max(index, self._install_targets.get(group.group_id, 0))
        if group.group_id not in self._install_tasks:
            task = asyncio.get_running_loop().create_task(self._install(group), name="snapshot-install")
            self._install_tasks[group.group_id] = task
            task.add_done_callback(lambda done: self._on_install_done(group.group_id, done))

    async def _install(self, group: ReplicatedGroup) -> None:
        await self._snapshotter.prepare_install(group.group_id)
        while True:
            info = find_snapshot(self._snapshots, group.group_id, self._install_targets[group.group_id])
            with decoding(info.path):
                header, loader = await self._load_chunks(group.store, info)
            if self._install_targets[group.group_id] == info.index:
                break
        with decoding(info.path):
            loader.finish()
        group.on_snapshot_loaded(info, header)
        self._snapshotter.on_installed(info)
        _log.info("group %d: installed the snapshot at index %d", group.group_id, info.index)

    def _on_install_done(self, group_id: int, task: asyncio.Task[None]) -> None:
        del self._install_tasks[group_id], self._install_targets[group_id]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_failure(error)

    async def _load_chunks(self, store: Store, info: SnapshotInfo) -> tuple[SnapshotHeader, SnapshotLoader]:
        """Feed all chunks to a new loader in a job.

        The store's data does not change until the loader's `finish`.
        """
        chunks = self._snapshots.open(info)
        header = decode_header(next(chunks, b""))
        store.cluster_format = header.format
        loader = store.restore()
        await self._scheduler.run(_feed(loader, chunks), Priority.BULK)
        return header, loader

    # --- transfers between peers -------------------------------------------------------------

    async def on_request(self, group: ReplicatedGroup, peer: int, request: SnapshotRequest) -> None:
        """Send the newest snapshot to a follower that is behind, if it fits. Otherwise take one for its next request.

        Only a new snapshot shows whether clients have deleted enough. Sending one that the replica did not ask for is
        safe, because it holds only committed entries, and every protocol tolerates late and duplicate snapshots.
        """
        if not (self._is_running(group) and group.is_ready_leader()) or self._transfers[group.group_id, peer]:
            return
        if peer in group.replica.status().caught_up:
            return
        try:
            info = self._snapshotter.newest(group.group_id)
        except OSError:
            return  # The follower asks again.
        if info is not None and info.index > request.commit_index and info.size_bytes <= request.max_bytes:
            await self.send(group.group_id, SendSnapshot(peer, group.leadership.term))
        else:
            self._snapshotter.refresh(group)

    async def send(self, group_id: int, request: SendSnapshot) -> None:
        """Send the newest snapshot to a peer and report the outcome to the replica, which may retry."""
        group = self._groups.get(group_id)
        if group is None:
            return
        if self._snapshotter.request_if_evicted(group):
            # The log could not continue from the present snapshot. The replica asks again after an election timeout.
            self._driver.step(group_id, SnapshotSent(request.to, None))
            self._warn_if_blocked(group, request.to)
            return
        sent_index: int | None = None
        info = self._snapshotter.newest(group_id)
        transfer = Counter([(group_id, request.to)])
        self._transfers += transfer
        try:
            if info is None:
                raise SuspectSnapshotError("no usable snapshot is available yet")
            _log.info("sending node %d the snapshot of group %d at index %d", request.to, group_id, info.index)
            link = self._links.links.get(request.to)
            if link is None:
                raise SnapshotTransferError(f"node {request.to} is no longer a member")
            ids = {} if group.replica_set is None else group.replica_set.replica_ids
            replica_ids = ids.get(group.node_id, 0), ids.get(request.to, 0)
            await send_snapshot(
                self._handshake, link.address, request.to, self._snapshots, info, group_id, request.term, replica_ids
            )
            sent_index = info.index
            self._metrics.snapshots_sent += 1
        except (SnapshotTransferError, HandshakeError, OSError) as error:
            _log.warning("cannot send a snapshot to node %d: %s", request.to, error)
            self._metrics.peer_failures["snapshot"] += 1
            if isinstance(error, SuspectSnapshotError):
                await self._snapshotter.verify(group, info)
        finally:
            self._transfers -= transfer
        if self._is_running(group):
            self._driver.step(group_id, SnapshotSent(request.to, sent_index))

    def _warn_if_blocked(self, group: ReplicatedGroup, peer: int) -> None:
        now_ms = self._driver.now_ms()
        if self._space.is_full() and self._snapshotter.last_error is not None and now_ms >= self._next_warning_ms:
            self._next_warning_ms = now_ms + RETRY_DELAY_MS
            _log.warning(
                "group %d (%s): node %d cannot catch up, because this node cannot write a new snapshot: %s",
                group.group_id,
                group.name,
                peer,
                self._space.storage_shortage().value,
            )

    async def on_snapshot_received(self, peer: int, offer: SnapshotOffer) -> None:
        """Notify the replica that a snapshot from `peer` has been received completely and is durable."""
        if offer.group not in self._groups:
            # The replica was removed during the transfer. Its own snapshots may be needed until that is durable.
            self._driver.when_durable(lambda: self._remove_unused(offer.group))
            return
        self._snapshotter.on_received(offer.group)
        group, (sender, recipient) = self._groups[offer.group], offer.replica_ids
        if group.replica_set is not None and not group.replica_set.is_current(peer, sender, group.node_id, recipient):
            return
        info = next((info for info in self._snapshots.list_snapshots(offer.group) if info.index == offer.index), None)
        if info is None:
            return  # a newer snapshot has replaced it in the meantime
        header, history = read_header(self._snapshots, info), group.history
        # A snapshot has its own connection, so it can overtake the sender's `LogSummary`.
        if peer in history.conflicting_peers() or history.find_conflict(offer.index, header.marks):
            return
        event = SnapshotReceived(peer, offer.term, offer.index, offer.index_term, header.configuration)
        if self._driver.step(offer.group, event).install is not None:
            history.restore(offer.index, offer.index_term, header.marks)
            history.on_marks_changed()

    def _remove_unused(self, group_id: int) -> None:
        if group_id not in self._groups and not self._wal.has_group(group_id):
            with suppress(OSError):  # The next start tries again.
                self._snapshots.remove_all(group_id)


def _feed(loader: SnapshotLoader, chunks: Iterator[bytes]) -> Steps[None]:
    for chunk in chunks:
        loader.feed(chunk)
        yield 1
