"""Implements the consistency levels `quorum`, `all` and `session`, with read repair, and the listing of keys.

Before the request runs, `gather` merges the object's state from enough replicas, and repairs those that are stale.
After a write, `replicate` waits until enough replicas have logged the object's state. The delta alone is not enough,
because the write may depend on updates that only this replica had. `transfer` sends only what a replica lacks.

A response counts only if its sender has the same view of the replicas as this node, and holds the writes of all earlier
views. Any two quorums of one view overlap, so a quorum read sees every completed quorum write. That does not make the
operations linearizable: two concurrent calls can both run on the state that precedes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, TypeAlias

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.causal_token import limit_gaps, merge_contexts
from quorate.objects.protocol.messages import Problem
from quorate.objects.protocol.slot_contexts import SlotContexts
from quorate.services.objects.eventual.messages import (
    Digest,
    KeyList,
    ListKeys,
    Logged,
    ReadReplica,
    ReplicaState,
    WriteReplica,
)
from quorate.services.objects.eventual.monitor import ReplicationMonitor
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import Placement, ReplicatedRange
from quorate.services.objects.eventual.requests import (
    EventualOptions,
    EventualPage,
    Replicas,
    log_full,
    not_executed,
    outcome_unknown,
    session_lost,
)
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.transfer import LogFullError, Transfer
from quorate.services.objects.eventual.views import View, ViewHistory
from quorate.services.objects.store.commands import object_slot
from quorate.services.sharded import RouterHost

ROUND_TIMEOUTS_S: Final = (1.0, 2.0, 4.0, 3600.0)
"""The time that each attempt waits for responses. An attempt ends at once if the nodes are known to be unreachable."""
ROUND_DELAY_S: Final = 0.1
FIRST_REPEAT_DELAY_S: Final = 0.005
CONSULT_TIMEOUT_S: Final = 0.25

Votes: TypeAlias = Mapping[NodeId, View | None]
"""The nodes that have responded, each with the view in which it counts as a replica."""


class Rounds:
    """An asynchronous iterator over the timeouts of the attempts that can start before a deadline, at least one."""

    def __init__(self, deadline_s: float, random: RandomSource) -> None:
        self._deadline_s = deadline_s
        self._count = 0
        self._is_repeated = False
        self._repeats = RetryDelays(FIRST_REPEAT_DELAY_S, ROUND_DELAY_S, random)

    def __aiter__(self) -> Rounds:
        return self

    async def __anext__(self) -> float:
        loop = asyncio.get_running_loop()
        is_repeated, self._is_repeated = self._is_repeated, False
        if self._count:
            is_last = self._count == len(ROUND_TIMEOUTS_S) and not is_repeated
            if is_last or self._deadline_s - loop.time() <= ROUND_DELAY_S:
                raise StopAsyncIteration
            await asyncio.sleep(self._repeats.next_delay_s() if is_repeated else ROUND_DELAY_S)
        if not is_repeated:
            self._count += 1
        return min(ROUND_TIMEOUTS_S[self._count - 1], self._deadline_s - loop.time())

    def repeat(self) -> None:
        """Try again soon without using up an attempt, because this one has failed only while the replicas change."""
        self._is_repeated = True


class Quorums:
    """Reads from and writes to several replicas on behalf of one node's requests."""

    def __init__(
        self,
        host: RouterHost,
        table: ObjectTable,
        placement: Placement,
        transfer: Transfer,
        peers: PeerChannel,
        monitor: ReplicationMonitor,
    ) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._transfer: Final = transfer
        self._peers: Final = peers
        self._monitor: Final = monitor

    # --- which replicas count ----------------------------------------------------------------

    def counted_view(self, slot: int) -> View | None:
        """Return the view in which this node counts as a replica of a slot, or None if it does not count."""
        return self._counted_view(self._placement.range_of(slot).view, self._table.views.at(slot))

    def _counted_view(self, view: View, history: ViewHistory) -> View | None:
        # Only `all` asks a learner, for the writes that it has accepted itself, so it need not hold the earlier ones.
        if self._host.node_id in view.learners and view.voters:
            return view
        return view if self._host.node_id in view.voters and history.is_settled_in(view) else None

    def is_new_replica(self, slot: int) -> bool:
        """Return whether this node has yet to receive a complete copy of a slot since it became a replica."""
        history, node_id = self._table.views.at(slot), self._host.node_id
        if history.settled is None or node_id not in history.settled:
            return True
        return bool(history.later) and any(node_id not in view for view in history.later)

    def _count(self, slot: int, level: Replicas, votes: Votes) -> int:
        """Return how many of the responses, and this node itself, count in this node's current view."""
        view, votes = self._placement.range_of(slot).view, {**votes, self._host.node_id: self.counted_view(slot)}
        return level.counted(view, [node for node, theirs in votes.items() if theirs == view])

    def _has_enough(self, slot: int, level: Replicas, votes: Votes) -> bool:
        view = self._placement.range_of(slot).view
        return level is Replicas.ONE or self._count(slot, level, votes) >= level.needed(view)

    def _is_changing(self, slots: ReplicatedRange, slot: int, level: Replicas, votes: Votes) -> bool:
        """Return whether an attempt that began with these `slots` has failed only because the replicas are changing."""
        view, count = self._placement.range_of(slot).view, level.counted(slots.view, {*votes, self._host.node_id})
        return view != slots.view or not view.voters or count >= level.needed(view)

    # --- before a request --------------------------------------------------------------------

    def satisfies_session(self, key: bytes, options: EventualOptions) -> bool:
        """Return whether the local state of an object reflects every dot that the session token lists for its slot."""
        if not options.required:
            return True
        slot, context = object_slot(key), self._table.context_of(key)
        return all(context.covers(part.context) for part in options.required if part.start <= slot < part.end)

    async def consult(self, key: bytes, deadline_s: float) -> None:
        """Merge the states of an object that other members provide soon, because this replica may not have it yet."""
        now_s, nodes = asyncio.get_running_loop().time(), sorted(self._host.peers())
        timeout_s = min(CONSULT_TIMEOUT_S, (deadline_s - now_s) / (2 + 2 * len(nodes)))
        responses = self._peers.ask_all(nodes, ReadReplica(key), timeout_s)
        with suppress(LogFullError):
            for _ in nodes:
                node, response = await responses.get()
                if isinstance(response, ReplicaState):
                    await self._transfer.merge(node, response.digest, timeout_s)

    async def gather(self, key: bytes, options: EventualOptions, deadline_s: float) -> Problem | None:
        """Merge other replicas' states until the local one meets the request's guarantees, or the slot has moved."""
        slot, level, rounds = object_slot(key), options.replicas, Rounds(deadline_s, self._host.random)
        votes: dict[NodeId, View | None] = {}
        digests: dict[NodeId, Digest] = {}
        asks_all_members, complete_rounds = False, 0
        async for timeout_s in rounds:
            slots = self._placement.range_of(slot)
            if not slots.is_local or (self._has_enough(slot, level, votes) and self.satisfies_session(key, options)):
                return None
            nodes = sorted(self._host.peers()) if asks_all_members else [*slots.peers]
            responses = self._peers.ask_all(nodes, ReadReplica(key), timeout_s)
            members = {self._host.node_id: True} | dict.fromkeys(self._host.peers(), False)
            for _ in nodes:
                node, response = await responses.get()
                try:
                    if not isinstance(response, ReplicaState) or not await self._merge(node, response, deadline_s):
                        continue
                except LogFullError:
                    return log_full(self._host.local_log.storage_shortage())
                members = dict.fromkeys(response.peers, False) | members | {node: True}
                votes[node], digests[node] = response.view, response.digest
                if self._has_enough(slot, level, votes) and self.satisfies_session(key, options):
                    self._repair(key, {node: digest for node, digest in digests.items() if node in slots.peers})
                    return None
            if not self.satisfies_session(key, options):
                # A former replica may still have the updates. One round can miss those that move during a handoff.
                asks_all_members = True
                complete_rounds = complete_rounds + 1 if all(members.values()) else 0
                if complete_rounds == 2:
                    return session_lost()
            elif self._has_enough(slot, level, votes):
                return None
            elif self._is_changing(slots, slot, level, {node: votes[node] for node in votes if members.get(node)}):
                rounds.repeat()
        if self._has_enough(slot, level, votes):
            return _session_unavailable()
        return _too_few_replicas(level, self._placement.range_of(slot), self._count(slot, level, votes))

    async def _merge(self, node: NodeId, response: ReplicaState, deadline_s: float) -> bool:
        key, remaining_s = response.digest.key, deadline_s - asyncio.get_running_loop().time()
        old_hash = self._table.hash_of(key)
        is_merged = await self._transfer.merge(node, response.digest, remaining_s / 2)
        self._monitor.read_repair_count += self._table.hash_of(key) != old_hash
        return is_merged

    def _repair(self, key: bytes, digests: dict[NodeId, Digest]) -> None:
        merged = self._transfer.digest(key)
        for node, digest in digests.items():
            if digest.state != merged.state:
                self._monitor.read_repair_count += 1
                self._peers.send(node, WriteReplica(merged, ROUND_TIMEOUTS_S[0]))

    # --- after a write -----------------------------------------------------------------------

    async def replicate(self, key: bytes, level: Replicas, version: int, deadline_s: float) -> Problem | None:
        """Wait until enough replicas have logged an object, whose write ran when the table had this `version`."""
        slot, rounds, digest = object_slot(key), Rounds(deadline_s, self._host.random), self._transfer.digest(key)
        votes: dict[NodeId, View | None] = {}
        async for timeout_s in rounds:
            # A node drops a slot only after every current replica has pulled it.
            if self._table.was_dropped(slot, slot + 1, version) or self._has_enough(slot, level, votes):
                return None
            slots = self._placement.range_of(slot)
            votes = {node: view for node, view in votes.items() if view == slots.view}
            nodes = [node for node in slots.peers if node not in votes]
            responses = self._peers.ask_all(nodes, WriteReplica(digest, timeout_s), timeout_s)
            for _ in nodes:
                node, response = await responses.get()
                if isinstance(response, Logged):
                    votes[node] = response.view
                    if self._has_enough(slot, level, votes):
                        return None
            if self._is_changing(slots, slot, level, votes):
                rounds.repeat()
        return outcome_unknown(
            f"only {self._count(slot, level, votes)} of the {level.needed(self._placement.range_of(slot).view)} "
            "required replicas confirmed the write, which will reach the others when they are available"
        )

    # --- listing -----------------------------------------------------------------------------

    def local_keys(self, request: ListKeys) -> KeyList:
        prefix = f"{request.type_name}\0".encode()
        first = prefix + request.after_key.encode() + b"\0" * bool(request.after_key)
        keys = self._table.keys.take(first, prefix[:-1] + b"\1", request.limit)
        contexts = [part for part in self._table.contexts.ranges() if part.context.bounds]
        held = [
            (history.start, history.end, self._counted_view(slots.view, history))
            for slots in self._placement.ranges
            if slots.is_local
            for history in self._table.views.ranges(slots.start, slots.end)
        ]
        return KeyList([key[len(prefix) :].decode() for key in keys], contexts, held, tuple(self._host.peers()))

    async def list_keys(self, type_name: str, after_key: str, limit: int, options: EventualOptions) -> EventualPage:
        """Return the first keys that any of the required replicas of each shard has."""
        request, node_id = ListKeys(type_name, after_key, limit + 1), self._host.node_id
        lists: dict[NodeId, KeyList] = {}
        problem: Problem | None = None
        nodes, complete_rounds = [node_id], 0
        rounds = Rounds(asyncio.get_running_loop().time() + options.timeout_s, self._host.random)
        async for timeout_s in rounds:
            if options.required or self._find_list_problem({node_id: self.local_keys(request)}, options):
                nodes = [node_id, *sorted(self._host.peers())]
            responses = self._peers.ask_all(nodes, request, timeout_s)
            members = dict.fromkeys(nodes, False)
            for count in range(1, len(nodes) + 1):
                node, response = await responses.get()
                if isinstance(response, KeyList):
                    lists[node] = response
                    members = dict.fromkeys(response.peers, False) | members | {node: True}
                if (problem := self._find_list_problem(lists, options, is_complete=count == len(nodes))) is None:
                    keys = sorted({key for listed in lists.values() for key in listed.keys})
                    observed = merge_contexts(
                        [limit_gaps(part) for listed in lists.values() for part in listed.contexts]
                    )
                    return EventualPage(tuple(keys[:limit]), len(keys) > limit, None, observed)
            # As in `gather`, one round can miss the updates that move during a handoff.
            is_missing_everywhere = all(members.values()) and problem == _session_unavailable()
            complete_rounds = complete_rounds + 1 if is_missing_everywhere else 0
            if complete_rounds == 2:
                return EventualPage(problem=session_lost())
            level, responded = options.replicas, [node for node, has_responded in members.items() if has_responded]
            views = [slots.view for slots in self._placement.ranges]
            if problem != _session_unavailable() and all(level.counted(v, responded) >= level.needed(v) for v in views):
                rounds.repeat()
        return EventualPage(problem=problem)

    def _find_list_problem(
        self, lists: dict[NodeId, KeyList], options: EventualOptions, *, is_complete: bool = False
    ) -> Problem | None:
        """Return why the responses are not enough. `is_complete` says that no other node is going to respond."""
        level = options.replicas
        accepts_any_replica = is_complete and level is Replicas.ONE
        for slots in self._placement.ranges:
            nodes = [
                node
                for node, listed in lists.items()
                if _holds(listed, slots, None if accepts_any_replica else slots.view)
            ]
            count = len(nodes) if accepts_any_replica else level.counted(slots.view, nodes)
            if count < level.needed(slots.view):
                return _too_few_replicas(level, slots, count)
        contexts = SlotContexts([part for listed in lists.values() for part in listed.contexts])
        return None if contexts.covers(options.required) else _session_unavailable()


def _holds(listed: KeyList, slots: ReplicatedRange, view: View | None) -> bool:
    """Return whether a list's sender is a replica of all these slots. Given a view, it must also count in that."""
    overlaps = [
        min(end, slots.end) - max(start, slots.start)
        for start, end, theirs in listed.held
        if start < slots.end and slots.start < end and view in (None, theirs)
    ]
    return sum(overlaps) == slots.end - slots.start


def _too_few_replicas(level: Replicas, slots: ReplicatedRange, count: int) -> Problem:
    advice = "retry later" if level is Replicas.ONE else "retry later, or use the consistency level `one`"
    total = level.counted(slots.view, [*slots.view.voters, *slots.view.learners])
    return not_executed(
        f"the consistency level `{level.value}` needs {level.needed(slots.view)} of the {total} replicas of shard "
        f"{slots.shard}, but only {count} responded and had a complete copy; {advice}"
    )


def _session_unavailable() -> Problem:
    return not_executed(
        "no reachable replica has all the updates that the session token names; retry later, use the node that issued "
        "the token, or use the consistency level `one`"
    )
