"""Implements the consistency levels `quorum`, `all` and `session`, with read repair, and the listing of keys.

Before the request runs, `gather` merges the object's state from enough replicas, and repairs those that are stale.
After a write, `replicate` sends the object's state until enough replicas have logged it. It sends the full state and
not only the delta, because the write may depend on updates that only this replica had.

Any two quorums of one replica set overlap, so a quorum read sees every completed quorum write. That does not make the
operations linearizable: two concurrent calls can both run on the state that precedes them.
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.causal_token import limit_gaps, merge_contexts
from quorate.objects.protocol.messages import Problem
from quorate.objects.protocol.slot_contexts import SlotContexts
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.objects.eventual.messages import KeyList, ListKeys, Logged, Push, ReadReplica, ReplicaState
from quorate.services.objects.eventual.monitor import ReplicationMonitor
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import Placement, ReplicatedRange
from quorate.services.objects.eventual.records import Update, encode_record
from quorate.services.objects.eventual.requests import (
    EventualOptions,
    EventualPage,
    Replicas,
    not_executed,
    outcome_unknown,
    session_lost,
)
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.store.commands import object_slot
from quorate.services.sharded import RouterHost

ROUND_TIMEOUTS_S: Final = (1.0, 2.0, 4.0, 3600.0)
"""The time that each attempt waits for responses. An attempt ends at once if the nodes are known to be unreachable."""
ROUND_DELAY_S: Final = 0.1
INITIAL_SOURCE_TIMEOUT_S: Final = 0.25


class Rounds:
    """An asynchronous iterator over the timeouts of the attempts that can start before a deadline, at least one."""

    def __init__(self, deadline_s: float) -> None:
        self._deadline_s = deadline_s
        self._count = 0

    def __aiter__(self) -> Rounds:
        return self

    async def __anext__(self) -> float:
        loop = asyncio.get_running_loop()
        if self._count:
            if self._count == len(ROUND_TIMEOUTS_S) or self._deadline_s - loop.time() <= ROUND_DELAY_S:
                raise StopAsyncIteration
            await asyncio.sleep(ROUND_DELAY_S)
        self._count += 1
        return min(ROUND_TIMEOUTS_S[self._count - 1], self._deadline_s - loop.time())


class Quorums:
    """Reads from and writes to several replicas on behalf of one node's requests."""

    def __init__(
        self,
        host: RouterHost,
        table: ObjectTable,
        placement: Placement,
        writer: Writer,
        peers: PeerChannel,
        monitor: ReplicationMonitor,
    ) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._writer: Final = writer
        self._peers: Final = peers
        self._monitor: Final = monitor

    def satisfies_session(self, key: bytes, options: EventualOptions) -> bool:
        """Return whether the local state of an object reflects every dot that the session token lists for its slot."""
        if not options.required:
            return True
        slot, context = object_slot(key), self._table.context_of(key)
        return all(context.covers(part.context) for part in options.required if part.start <= slot < part.end)

    async def consult(self, node: NodeId, key: bytes, deadline_s: float) -> None:
        """Merge one peer's state of an object if it arrives soon."""
        timeout_s = min(INITIAL_SOURCE_TIMEOUT_S, (deadline_s - asyncio.get_running_loop().time()) / 2)
        response = await self._peers.ask(node, ReadReplica(key), timeout_s)
        if isinstance(response, ReplicaState):
            self._writer.merge([response.state])

    async def gather(
        self, key: bytes, slots: ReplicatedRange, options: EventualOptions, deadline_s: float
    ) -> Problem | None:
        """Merge other replicas' states of an object until the local one meets the request's guarantees."""
        needed = options.replicas.count(slots.replica_count)
        states: dict[NodeId, ReplicaState] = {}
        if needed == 1 and self.satisfies_session(key, options):
            return None
        nodes, complete_rounds = [*slots.peers], 0
        async for timeout_s in Rounds(deadline_s):
            responses = self._peers.ask_all(nodes, ReadReplica(key), timeout_s)
            members = {self._host.node_id: True} | dict.fromkeys(self._host.peers(), False)
            for _ in nodes:
                node, response = await responses.get()
                if not isinstance(response, ReplicaState):
                    continue
                old_state = self._table.get(key)
                if not self._writer.merge([response.state]):
                    return not_executed("this node's disk is full or too slow")
                self._monitor.read_repair_count += self._table.get(key) != old_state
                members = dict.fromkeys(response.peers, False) | members | {node: True}
                if response.is_replica and node in slots.peers:
                    states[node] = response
                if len(states) + 1 >= needed and self.satisfies_session(key, options):
                    self._repair(key, states)
                    return None
            if self.satisfies_session(key, options):
                if len(states) + 1 >= needed:
                    return None
                continue
            # A former replica may still have the updates. One round can miss those that move during a handoff.
            nodes = sorted(self._host.peers())
            complete_rounds = complete_rounds + 1 if all(members.values()) else 0
            if complete_rounds == 2:
                return session_lost()
        if len(states) + 1 < needed:
            return _too_few_replicas(options.replicas, slots, len(states) + 1)
        return _session_unavailable()

    def _repair(self, key: bytes, states: dict[NodeId, ReplicaState]) -> None:
        merged = self._table.full_state(key)
        for node, response in states.items():
            if response.state.state != merged.state:
                self._monitor.read_repair_count += 1
                self._peers.send(node, Push([encode_record(Update((merged,)))]))

    async def replicate(self, push: Push, slots: ReplicatedRange, level: Replicas, deadline_s: float) -> Problem | None:
        """Send an object's state to the other replicas, and wait until enough of them have logged it."""
        needed, unconfirmed = level.count(slots.replica_count), [*slots.peers]
        async for timeout_s in Rounds(deadline_s):
            responses = self._peers.ask_all(unconfirmed, push, timeout_s)
            for _ in range(len(unconfirmed)):
                node, response = await responses.get()
                if isinstance(response, Logged):
                    unconfirmed.remove(node)
                    if slots.replica_count - len(unconfirmed) >= needed:
                        return None
        return outcome_unknown(
            f"only {slots.replica_count - len(unconfirmed)} of the {needed} required replicas confirmed the write, "
            "which will reach the others when they are available"
        )

    def local_keys(self, request: ListKeys) -> KeyList:
        prefix = f"{request.type_name}\0".encode()
        first = prefix + request.after_key.encode() + b"\0" * bool(request.after_key)
        keys = self._table.keys.take(first, prefix[:-1] + b"\1", request.limit)
        contexts = [part for part in self._table.contexts.ranges() if part.context.bounds]
        held = self._placement.local_parts(0, SLOT_COUNT)
        return KeyList([key[len(prefix) :].decode() for key in keys], contexts, held, tuple(self._host.peers()))

    async def list_keys(self, type_name: str, after_key: str, limit: int, options: EventualOptions) -> EventualPage:
        """Return the first keys that any of the required replicas of each shard has."""
        request, node_id = ListKeys(type_name, after_key, limit + 1), self._host.node_id
        ranges, lists = self._placement.ranges, {}
        problem: Problem | None = None
        nodes, complete_rounds = [node_id], 0
        async for timeout_s in Rounds(asyncio.get_running_loop().time() + options.timeout_s):
            if options.required or _find_list_problem(ranges, {node_id: self.local_keys(request)}, options):
                nodes = [node_id, *sorted(self._host.peers())]
            responses = self._peers.ask_all(nodes, request, timeout_s)
            members = dict.fromkeys(nodes, False)
            for _ in nodes:
                node, response = await responses.get()
                if isinstance(response, KeyList):
                    lists[node] = response
                    members = dict.fromkeys(response.peers, False) | members | {node: True}
                if (problem := _find_list_problem(ranges, lists, options)) is None:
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
        return EventualPage(problem=problem)


def _find_list_problem(
    ranges: list[ReplicatedRange], lists: dict[NodeId, KeyList], options: EventualOptions
) -> Problem | None:
    for slots in ranges:
        count = sum([any(a <= slots.start and slots.end <= b for a, b in listed.held) for listed in lists.values()])
        if count < options.replicas.count(slots.replica_count):
            return _too_few_replicas(options.replicas, slots, count)
    contexts = SlotContexts([part for listed in lists.values() for part in listed.contexts])
    return None if contexts.covers(options.required) else _session_unavailable()


def _too_few_replicas(level: Replicas, slots: ReplicatedRange, count: int) -> Problem:
    advice = "retry later" if level is Replicas.ONE else "retry later, or use the consistency level `one`"
    return not_executed(
        f"the consistency level `{level.value}` needs {level.count(slots.replica_count)} of the {slots.replica_count} "
        f"replicas of shard {slots.shard}, but only {count} responded; {advice}"
    )


def _session_unavailable() -> Problem:
    return not_executed(
        "no reachable replica has all the updates that the session token names; retry later, use the node that issued "
        "the token, or use the consistency level `one`"
    )
