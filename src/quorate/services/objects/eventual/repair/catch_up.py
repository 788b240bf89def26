"""Copies the writes of a slot's earlier replica sets, so that this node may count toward quorums in the current one.

A node logs every view that it sees. From then on it no longer counts in the earlier views. To settle its history, a
replica asks all members for theirs, and considers those that have logged the same current view. It then pulls from:

- a replica that was settled in some view, and so holds the quorum writes of all views before that one;
- a majority of that view, which overlaps each of its quorums, and ensures that it can complete no more writes; and
- a majority of every further view that any of these nodes has logged, in the same way.

A view in between cannot be missed. To be settled, its own replicas needed such majorities, which have logged it. The
idea is that of M. Aguilera et al., "Dynamic Atomic Storage without Consensus", JACM 58(2), 2011. It works without the
cluster group's leader, and for nodes that skip views.

A new cluster has no settled replica, and a view may have lost its majority for good. The replica then pulls from all
that is left of each view, and from so many members that no quorum can be among the others.

The replica also pulls from every other reachable node that has held the slots, which may have writes at level `one`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Final, TypeAlias

from quorate.common.backoff import RetryDelays
from quorate.consensus.api.replica import NodeId
from quorate.services.objects.eventual.messages import ListViews, ViewList
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import Placement
from quorate.services.objects.eventual.records import SetViews
from quorate.services.objects.eventual.repair.anti_entropy import MAX_CONCURRENT_PULLS, AntiEntropy
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.views import View, ViewHistories, ViewHistory
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.sharded import RouterHost

RESPONSE_TIMEOUT_S: Final = 0.5
FIRST_RETRY_DELAY_S: Final = 0.01
MAX_RETRY_DELAY_S: Final = 1.0
STALE_NODE_WAIT_MS: Final = 2_000
"""How long a replica waits for a reachable node that no majority needs, but that still has an earlier view."""

Histories: TypeAlias = Mapping[NodeId, ViewHistory]
"""The history of one slot range on each node that has responded."""


class CatchUp:
    """Logs the views that one node sees, and settles its histories in the background."""

    def __init__(
        self,
        host: RouterHost,
        table: ObjectTable,
        placement: Placement,
        writer: Writer,
        peers: PeerChannel,
        anti_entropy: AntiEntropy,
        tasks: BackgroundTasks,
    ) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._writer: Final = writer
        self._peers: Final = peers
        self._anti_entropy: Final = anti_entropy
        self._tasks: Final = tasks
        self._is_logged = False
        """Whether every history ends with the current view."""
        self._is_running = False
        self._wake: Final = asyncio.Event()
        self._copying: Final[dict[int, ViewHistory]] = {}
        """The ranges that are being pulled, by their first slots."""
        self._first_attempts_ms: dict[int, int] = {}
        """By the first slot of an unsettled range."""

    def on_topology_change(self, has_moved: bool) -> None:
        self._is_logged = self._is_logged and not has_moved
        self._wake.set()

    def log_views(self) -> None:
        """Append the current views to the histories, unless the log has no room, and start to settle them."""
        if self._is_logged:
            return
        changed = [
            history.with_view(slots.view)
            for slots in self._placement.ranges
            if slots.view.voters
            for history in self._table.views.ranges(slots.start, slots.end)
            if not history.ends_with(slots.view)
        ]
        self._is_logged = not changed or self._writer.try_log(SetViews(changed))
        if not self._is_running and self._unsettled():
            self._is_running = True
            self._tasks.spawn(self._run())

    def list_views(self, request: ListViews) -> ViewList:
        self.log_views()
        return ViewList([history for start, end in request.ranges for history in self._table.views.ranges(start, end)])

    def slot_count(self) -> int:
        """Return the number of this node's slots for which it does not count toward quorums yet."""
        return sum([part.end - part.start for part in self._unsettled() if self._host.node_id in part.later[-1]])

    def _unsettled(self) -> list[ViewHistory]:
        return [history for history in self._table.views.ranges() if history.later]

    async def _run(self) -> None:
        backoff = RetryDelays(FIRST_RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random)
        while unsettled := self._unsettled():
            self._wake.clear()
            idle = [part for part in unsettled if not any(_overlap(part, other) for other in self._copying.values())]
            if idle:
                await self._attempt(idle)
            with suppress(TimeoutError):
                async with asyncio.timeout(backoff.next_delay_s()):
                    await self._wake.wait()
            if self._wake.is_set():
                backoff.reset()
        self._is_running = False
        self._first_attempts_ms.clear()

    async def _attempt(self, unsettled: list[ViewHistory]) -> None:
        """Ask all members for their histories, and start to settle each range for which the responses are enough."""
        members, node_id = self._placement.members, self._host.node_id
        nodes = [node for node in members if node != node_id]
        request = ListViews([(part.start, part.end) for part in unsettled])
        responses = self._peers.ask_all(nodes, request, RESPONSE_TIMEOUT_S)
        lists = {node_id: ViewHistories(unsettled)}
        for _ in nodes:
            node, response = await responses.get()
            if isinstance(response, ViewList):
                lists[node] = ViewHistories(response.histories)
        if members != self._placement.members:
            return  # A response may have come from another incarnation.
        for whole in unsettled:
            starts = {part.start for each in lists.values() for part in each.ranges(whole.start, whole.end)}
            for start, end in pairwise(sorted({*starts, whole.end})):
                histories = {node: each.at(start) for node, each in lists.items()}
                self._start_settling(ViewHistory(start, end, whole.settled, whole.later), histories, members)

    def _start_settling(self, ours: ViewHistory, histories: Histories, members: Mapping[NodeId, str]) -> None:
        view, node_id, now_ms = ours.later[-1], self._host.node_id, self._host.now_ms()
        current = {node: history for node, history in histories.items() if history.ends_with(view)}
        if node_id not in view:
            if sum([node in current and current[node].is_settled_in(view) for node in view.voters]) >= view.quorum_size:
                self._settle(ours)
            return
        sources = [node for node, history in histories.items() if any(node in each for each in history.views)]
        is_patient = now_ms < self._first_attempts_ms.setdefault(ours.start, now_ms) + STALE_NODE_WAIT_MS
        if is_patient and any(node not in current for node in sources):
            return
        if len(self._copying) < MAX_CONCURRENT_PULLS and covers_earlier_views(view, current, members):
            self._copying[ours.start] = ours
            self._tasks.spawn(self._copy(ours, [node for node in sources if node != node_id]))

    async def _copy(self, ours: ViewHistory, sources: list[NodeId]) -> None:
        for node in sources:
            if not await self._anti_entropy.pull(node, ours.start, ours.end):
                break
        else:
            self._settle(ours)
        del self._copying[ours.start]

    def _settle(self, ours: ViewHistory) -> None:
        """Settle the slots of a range whose histories have not changed in the meantime."""
        settled = [
            ViewHistory(history.start, history.end, ours.later[-1])
            for history in self._table.views.ranges(ours.start, ours.end)
            if history.later is ours.later
        ]
        if settled and self._writer.try_log(SetViews(settled)):
            self._first_attempts_ms.pop(ours.start, None)
            self._wake.set()


def covers_earlier_views(view: View, histories: Histories, members: Mapping[NodeId, str]) -> bool:
    """Return whether these nodes, whose histories end with `view`, together hold all quorum writes before it."""

    def responders(earlier: View) -> list[NodeId]:
        return [node for node, name in earlier.voters.items() if node in histories and members.get(node) == name]

    def has_majority(earlier: View) -> bool:
        return len(earlier.voters) - len(responders(earlier)) < earlier.quorum_size

    def has_all_survivors(earlier: View) -> bool:
        return all(node in histories for node, name in earlier.voters.items() if members.get(node) == name)

    for node, history in histories.items():
        if history.settled is not None and node in history.settled:
            views = _distinct(history.views)
            for earlier in views:  # The list grows during the loop.
                views += _distinct([each for other in responders(earlier) for each in histories[other].views], views)
            if all(has_majority(earlier) for earlier in views):
                return True
    views = _distinct([each for history in histories.values() for each in history.views])
    is_left_covered = all(has_majority(earlier) or has_all_survivors(earlier) for earlier in views)
    return is_left_covered and len(members) - len(histories) < view.quorum_size


def _distinct(views: Iterable[View], excluded: Iterable[View] = ()) -> list[View]:
    result: list[View] = []
    for view in views:
        if view not in result and view not in excluded:
            result.append(view)
    return result


def _overlap(first: ViewHistory, second: ViewHistory) -> bool:
    return first.start < second.end and second.start < first.end
