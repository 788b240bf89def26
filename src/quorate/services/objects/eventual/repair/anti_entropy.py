"""Schedules the pulls that repair a replica after lost deltas, and uses pulls to export the objects for a backup.

Twice a second, each node sends the other replicas a summary of every range that they share: its Merkle hash and its
causal contexts. Under load the summaries always differ, because deltas are in flight. So the receiver pulls only if

- it still lacks dots of the *previous* summary, or this is the first summary of a connection;
- the contexts are equal but the hashes are not, as when an update has spread only through read repair;
- the hashes have differed for 30 seconds, because under steady load the contexts may never be equal; or
- the sender is handing the range off.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Collection
from functools import partial
from typing import Final

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.slot_contexts import SlotContexts
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.objects.eventual.messages import HandedOff, RangeSummary, Summaries
from quorate.services.objects.eventual.monitor import ReplicationMonitor
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import Placement
from quorate.services.objects.eventual.records import ObjectDelta, Update
from quorate.services.objects.eventual.repair.handoff import Handoffs, has_data, summarize
from quorate.services.objects.eventual.repair.pull import Pull, PullError
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.sharded import RouterHost

_log = logging.getLogger(__name__)

SUMMARY_INTERVAL_MS: Final = 500
MAX_DIFFERENCE_MS: Final = 30_000
MAX_CONCURRENT_PULLS: Final = 16
EXPORT_SLOTS: Final = 1_024
"""A backup copies this many slots at a time, which bounds its memory."""
EXPORT_ATTEMPTS: Final = 5
EXPORT_RETRY_DELAY_S: Final = 0.25


class AntiEntropy:
    """Sends one node's summaries, and runs the pulls that the summaries of other nodes call for."""

    def __init__(
        self,
        host: RouterHost,
        table: ObjectTable,
        placement: Placement,
        writer: Writer,
        peers: PeerChannel,
        monitor: ReplicationMonitor,
        scheduler: Scheduler,
        tasks: BackgroundTasks,
    ) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._writer: Final = writer
        self._peers: Final = peers
        self._monitor: Final = monitor
        self._scheduler: Final = scheduler
        self._tasks: Final = tasks
        self.handoffs: Final = Handoffs(host, table, placement, writer)
        self._next_summary_ms = 0
        self._connected: list[NodeId] = []
        self._previous: dict[NodeId, SlotContexts] = {}
        """The contexts in each connected peer's last summary."""
        self._queued: dict[tuple[NodeId, int, int], RangeSummary] = {}
        self._compared_ms: dict[tuple[NodeId, int, int], int] = {}
        """For each peer and range, when the hashes were last equal or a pull last started."""
        self._pulls: dict[Pull, None] = {}

    def on_topology_change(self, has_moved: bool) -> None:
        """Send summaries at once if the placement has changed or a peer has connected."""
        connected = [node for node in self._host.peers() if self._host.is_connected(node)]
        is_due = has_moved or any(node not in self._connected for node in connected)
        self._connected = connected
        self._previous = {node: contexts for node, contexts in self._previous.items() if node in connected}
        if has_moved:
            self.handoffs.on_placement_change()
            self._previous.clear()
            self._compared_ms.clear()
        if is_due:
            self._send_summaries()

    def tick(self, now_ms: int) -> None:
        self.handoffs.drop_confirmed()
        if now_ms >= self._next_summary_ms:
            self._next_summary_ms = now_ms + SUMMARY_INTERVAL_MS
            self._send_summaries()

    def _send_summaries(self) -> None:
        if not self._table.version:
            return
        by_node: dict[NodeId, list[RangeSummary]] = {}
        for slots in self._placement.ranges:
            if not has_data(self._table, slots.start, slots.end):
                continue
            if slots.is_local:
                summary, nodes = summarize(self._table, slots.start, slots.end), [*slots.peers]
            elif (offer := self.handoffs.offer(slots)) is not None:
                summary, nodes = offer
            else:
                continue
            for node in nodes:
                by_node.setdefault(node, []).append(summary)
        for node, summaries in by_node.items():
            if self._host.is_connected(node):
                self._peers.send(node, Summaries(summaries))

    def on_summaries(self, node: NodeId, message: Summaries) -> None:
        previous = self._previous.get(node)
        self._previous[node] = SlotContexts([part for summary in message.ranges for part in summary.contexts])
        for summary in message.ranges:
            self._monitor.on_summary(node, summary)
            for start, end in self._placement.local_parts(summary.start, summary.end):
                has_missed_deltas = previous is None or not self._table.contexts.covers(previous.ranges(start, end))
                if self._has_different_rows(node, summary) or summary.handoff_id or has_missed_deltas:
                    self._queued[node, start, end] = summary
        self._start_pulls()

    def _has_different_rows(self, node: NodeId, summary: RangeSummary) -> bool:
        """Return whether the hashes differ for a reason that may not be deltas in flight."""
        ours, now_ms = summarize(self._table, summary.start, summary.end), self._host.now_ms()
        key = node, summary.start, summary.end
        if ours.hash == summary.hash:
            self._compared_ms[key] = now_ms
            return False
        since_ms = self._compared_ms.setdefault(key, now_ms)
        return ours.contexts == summary.contexts or now_ms - since_ms >= MAX_DIFFERENCE_MS

    def _is_needed(self, node: NodeId, summary: RangeSummary, start: int, end: int) -> bool:
        """Return whether a queued pull is still needed. A pull from another peer may have brought the same updates."""
        if (start, end) not in self._placement.local_parts(start, end) or self._host.local_log.is_full():
            return False
        is_behind = not self._table.contexts.covers(SlotContexts(summary.contexts).ranges(start, end))
        return bool(summary.handoff_id) or is_behind or self._has_different_rows(node, summary)

    def _start_pulls(self) -> None:
        for (node, start, end), summary in [*self._queued.items()]:
            if len(self._pulls) >= MAX_CONCURRENT_PULLS:
                return
            if any(pull.start < end and start < pull.end for pull in self._pulls):
                continue
            del self._queued[node, start, end]
            if self._is_needed(node, summary, start, end):
                self._compared_ms[node, summary.start, summary.end] = self._host.now_ms()
                is_whole = (start, end) == (summary.start, summary.end)
                self._tasks.spawn(self._run(self._add_pull(node, start, end), summary.handoff_id if is_whole else 0))

    async def pull(self, node: NodeId, start: int, end: int) -> bool:
        """Merge everything that a peer has in a slot range. Return False if that has failed."""
        return await self._try(self._add_pull(node, start, end))

    def _add_pull(self, node: NodeId, start: int, end: int) -> Pull:
        pull = Pull(self._table, self._merge, self._peers, self._scheduler, node, start, end)
        self._pulls[pull] = None
        return pull

    async def _run(self, pull: Pull, handoff_id: int) -> None:
        if await self._try(pull) and handoff_id:
            self._peers.send(pull.node, HandedOff(handoff_id))

    async def _try(self, pull: Pull) -> bool:
        is_complete = True
        try:
            await pull.run(self._adopt)
        except PullError as error:
            _log.debug("cannot pull slots %d to %d: %s", pull.start, pull.end - 1, error)
            is_complete = False
        del self._pulls[pull]
        self._start_pulls()
        return is_complete

    def _merge(self, objects: list[ObjectDelta]) -> bool:
        before = [self._table.get(delta.key) for delta in objects]
        is_merged = self._writer.merge(objects)
        after = [self._table.get(delta.key) for delta in objects]
        self._monitor.repaired_count += sum([old != new for old, new in zip(before, after, strict=True)])
        return is_merged

    def _adopt(self, update: Update) -> None:
        if not self._table.contexts.covers(update.contexts) and not self._writer.try_log(update):
            raise PullError("this node's log cannot take more data now")

    async def export(
        self, excluded: Collection[NodeId], skipped: set[NodeId], optional_shards: Collection[int]
    ) -> AsyncGenerator[bytes]:
        """Merge the states of all reachable members for a backup. See `Router.export_local_state`."""
        start = failure_count = 0
        while start < SLOT_COUNT:
            # A reshard can change the ranges at any time, which fails the attempt that is running.
            end = min(start + EXPORT_SLOTS, self._placement.range_of(start).end)
            try:
                table = await self._collect(start, end, excluded, skipped, optional_shards)
            except ConnectionError:
                failure_count += 1
                if failure_count == EXPORT_ATTEMPTS:
                    raise
                await asyncio.sleep(EXPORT_RETRY_DELAY_S)
                continue
            if has_data(table, start, end):
                for record in table.snapshot():
                    yield record
                    await self._scheduler.turn(Priority.BACKGROUND)
            start, failure_count = end, 0

    async def _collect(
        self, start: int, end: int, excluded: Collection[NodeId], skipped: set[NodeId], optional_shards: Collection[int]
    ) -> ObjectTable:
        """Return a new table with the slots. Former replicas come first, so that a handoff cannot hide any data."""
        table, slots, node_id = ObjectTable(), self._placement.range_of(start), self._host.node_id
        replicas = [node_id] * slots.is_local + [*slots.peers]
        others = [node for node in (node_id, *self._host.peers()) if node not in replicas]
        has_replica = False
        for node in (*others, *replicas):
            if node in excluded:
                skipped.add(node)
                continue
            pull = Pull(table, partial(_merge_unlogged, table), self._peers, self._scheduler, node, start, end)
            try:
                await pull.run(table.apply)
                has_replica = has_replica or node in replicas
            except PullError:
                if self._peers.may_respond(node):
                    raise
                skipped.add(node)
        if not has_replica and slots.shard not in optional_shards:
            raise ConnectionError(f"no replica of shard {slots.shard} is reachable")
        current = self._placement.range_of(start)
        if current.end < end or (current.is_local, current.peers) != (slots.is_local, slots.peers):
            raise ConnectionError(f"the replicas of shard {slots.shard} changed while they were being copied")
        for count, key in enumerate([*table.extra_contexts], 1):
            table.discard_extra_context_for_backup(key, start, end)
            if count % 500 == 0:
                await self._scheduler.turn(Priority.BACKGROUND)
        return table


def _merge_unlogged(table: ObjectTable, objects: list[ObjectDelta]) -> bool:
    table.apply(Update(tuple(objects)))
    return True
