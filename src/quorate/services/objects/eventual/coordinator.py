"""Accepts one node's requests for eventually consistent objects, and connects the other parts of this package."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import Deletion, ObjectName, Problem, ReadFields, ReplicaOperation
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig
from quorate.services.common.quota import SMALL_WRITE_BYTES
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.eventual.call_queues import BuiltIn, CallQueues, QueuedCall
from quorate.services.objects.eventual.messages import (
    Body,
    ConfirmResets,
    DescribeSpans,
    FetchBuckets,
    FetchObjects,
    Forward,
    Forwarded,
    HandedOff,
    ListKeys,
    ListViews,
    Logged,
    Push,
    ReadReplica,
    ReplicaState,
    Summaries,
    WriteReplica,
)
from quorate.services.objects.eventual.monitor import ReplicationMonitor
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import Placement, ReplicatedRange
from quorate.services.objects.eventual.quorums import Quorums, Rounds
from quorate.services.objects.eventual.repair.anti_entropy import AntiEntropy
from quorate.services.objects.eventual.repair.catch_up import CatchUp
from quorate.services.objects.eventual.repair.pull import describe_spans, fetch_objects
from quorate.services.objects.eventual.repair.sweeper import Sweeper
from quorate.services.objects.eventual.requests import (
    EventualOptions,
    EventualPage,
    EventualResult,
    Replicas,
    not_executed,
    outcome_unknown,
)
from quorate.services.objects.eventual.slow_replicas import SlowReplicas
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.transfer import LogFullError, Transfer
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.quota import NodeQuota
from quorate.services.objects.execution.result import OVER_QUOTA
from quorate.services.objects.store.commands import object_key, object_slot
from quorate.services.objects.workers.client import WorkerClient
from quorate.services.sharded import RouterHost, own_zone_first

FORWARDED_TIME_FRACTION: Final = 0.9
"""The part of the remaining time that a replica gets for a forwarded request, so that its error can arrive in time."""
MIN_FORWARDED_FRACTION: Final = 0.2
"""A request is not forwarded with less of its time left, because a refusal is more useful than an unknown outcome."""
MAX_LOCAL_GATHER_S: Final = 2.0
"""A replica that has not gathered a quorum after this time lets another one try, whose links may be better. By then it
has noticed a partition, so that it does not forward a write to a silent node.
"""


class Coordinator:
    """Handles one node's calls, reads, deletions and listings of eventually consistent objects."""

    def __init__(self, host: RouterHost, config: FrontendConfig, worker: WorkerClient, quota: NodeQuota) -> None:
        self._host: Final = host
        self._worker: Final = worker
        self._quota: Final = quota
        table = self.table = ObjectTable()
        placement = self._placement = Placement(host)
        peers = self.peers = PeerChannel(host, self._on_message)
        monitor = self._monitor = ReplicationMonitor(host, table, placement)
        writer = self._writer = Writer(host, table, peers, monitor)
        self._tasks: Final = BackgroundTasks()
        self._slow_replicas: Final = SlowReplicas(peers, self._tasks)
        self._queues: Final = CallQueues(host, table, placement, writer, monitor, worker, self._max_growth_bytes)
        self._transfer: Final = Transfer(table, writer, peers)
        self.quorums: Final = Quorums(host, table, placement, self._transfer, peers, monitor)
        self.anti_entropy: Final = AntiEntropy(
            host, table, placement, writer, peers, monitor, config.scheduler, self._tasks
        )
        self._sweeper: Final = Sweeper(host, table, placement, writer, peers, self._queues, self._tasks)
        self._catch_up: Final = CatchUp(host, table, placement, writer, peers, self.anti_entropy, self._tasks)
        self._is_running = False

    def start(self) -> None:
        self._is_running = True
        self._writer.start()
        self.on_topology_change()

    def stop(self) -> None:
        self._is_running = False
        self._tasks.cancel()
        self._queues.close()
        self.peers.close()

    def _max_growth_bytes(self, key: bytes, slots: ReplicatedRange) -> int | None:
        """Return by how much the quota lets a write grow an object, or None if the quota is not reached."""
        node, quota = self._quota, self._quota.storage
        used_bytes = max(self.table.used_bytes + node.shards_bytes, node.full_peer_bytes(slots.peers))
        if used_bytes < quota.limit_bytes:
            return None
        return SMALL_WRITE_BYTES if used_bytes < quota.hard_limit_bytes and self.table.exists(key) else 0

    # --- client operations -------------------------------------------------------------------

    def submit_call(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        options: EventualOptions,
        on_result: Callable[[EventualResult], None],
    ) -> None:
        """Start a method call or a read of the fields. `on_result` is called exactly once."""
        self._submit(Forward(target, call, options), on_result)

    def submit_delete(
        self, target: ObjectName, options: EventualOptions, on_result: Callable[[EventualResult], None]
    ) -> None:
        """Start the deletion of everything that the responding replicas know of an object."""
        self._submit(Forward(target, Deletion(), options), on_result)

    async def list(self, type_name: str, after_key: str, limit: int, options: EventualOptions) -> EventualPage:
        """Return a page of a class's keys after `after_key`."""
        if (problem := self._find_problem()) is not None:
            return EventualPage(problem=problem)
        return await self.quorums.list_keys(type_name, after_key, limit, options)

    def _find_problem(self) -> Problem | None:
        if not self._is_running:
            return not_executed("this node is starting or stopping")
        if (reason := self._host.exclusion_reason()) is not None:
            return not_executed(f"{reason}; use another node")
        self._catch_up.log_views()
        return None

    def _submit(self, request: Forward, on_result: Callable[[EventualResult], None]) -> None:
        if (problem := self._find_problem()) is not None:
            on_result(EventualResult(problem=problem))
            return
        options, slot = request.options, key_slot(request.target.key)
        deadline_s = asyncio.get_running_loop().time() + options.timeout_s
        if (
            options.replicas is Replicas.ONE
            and self._placement.range_of(slot).is_local
            and not self.quorums.is_new_replica(slot)
            and (not options.required or self.quorums.satisfies_session(object_key(request.target), options))
        ):
            on_local_result = partial(self._on_local_result, request, self.table.version, deadline_s, on_result)
            operation = BuiltIn.DELETE if isinstance(request.call, Deletion) else request.call
            self._queues.submit(request.target, QueuedCall(operation, deadline_s, self.table.version, on_local_result))
        else:
            self._tasks.spawn(self._route(request, deadline_s, on_result))

    def _on_local_result(
        self,
        request: Forward,
        version: int,
        deadline_s: float,
        on_result: Callable[[EventualResult], None],
        result: EventualResult | None,
    ) -> None:
        if result is None or _may_run_elsewhere(result):
            self._tasks.spawn(self._route(request, deadline_s, on_result, result))
        elif self._host.is_leaving() or self._host.exclusion_reason() is not None:
            self._tasks.spawn(self._respond_once_replicated(request, result, version, deadline_s, on_result))
        else:
            on_result(result)

    async def _respond_once_replicated(
        self,
        request: Forward,
        result: EventualResult,
        version: int,
        deadline_s: float,
        on_result: Callable[[EventualResult], None],
    ) -> None:
        on_result(await self._replicate(request, result, version, deadline_s))

    async def _route(
        self,
        request: Forward,
        deadline_s: float,
        on_result: Callable[[EventualResult], None],
        refusal: EventualResult | None = None,
    ) -> None:
        """Run a request on the first replica that executes it, starting with this node unless that gave a `refusal`."""
        slot, rounds = key_slot(request.target.key), Rounds(deadline_s, self._host.random)
        slots = self._placement.range_of(slot)
        gather_limit_s = MAX_LOCAL_GATHER_S if request.options.timeout_s > 2 * MAX_LOCAL_GATHER_S else None
        async for timeout_s in rounds:
            result = refusal
            if result is None and self._placement.range_of(slot).is_local:
                result, gather_limit_s = await self._coordinate(request, deadline_s, gather_limit_s), None
            slots = self._placement.range_of(slot)
            if result is None or _may_run_elsewhere(result):
                other = await self._forward(request, slots, rounds, timeout_s, deadline_s)
                if result is None or (other is not None and not _may_run_elsewhere(other)):
                    result = other
            if result is not None:
                on_result(result)
                return
        if slots.is_local:
            reason = f"too few replicas of shard {slots.shard} responded in time"
        else:
            reason = f"this node has no replica of shard {slots.shard} and cannot reach one"
        on_result(EventualResult(problem=not_executed(f"{reason}; retry, or use another node")))

    async def _coordinate(
        self, request: Forward, deadline_s: float, gather_limit_s: float | None = None
    ) -> EventualResult | None:
        """Run a request on the local replica.

        Return None if it was not executed, because the slot has moved or gathering took longer than `gather_limit_s`.
        """
        key, options, version = object_key(request.target), request.options, self.table.version
        if options.replicas is Replicas.ONE and self.quorums.is_new_replica(object_slot(key)):
            await self.quorums.consult(key, deadline_s)
        try:
            async with asyncio.timeout(gather_limit_s):
                problem = await self.quorums.gather(key, options, deadline_s)
        except TimeoutError:
            return None
        if problem is not None:
            return EventualResult(problem=problem)
        if not self._placement.range_of(object_slot(key)).is_local:
            return None
        done: asyncio.Queue[EventualResult | None] = asyncio.Queue()
        operation = BuiltIn.DELETE if isinstance(request.call, Deletion) else request.call
        self._queues.submit(request.target, QueuedCall(operation, deadline_s, version, done.put_nowait))
        result = await done.get()
        return None if result is None else await self._replicate(request, result, version, deadline_s)

    async def _replicate(
        self, request: Forward, result: EventualResult, version: int, deadline_s: float
    ) -> EventualResult:
        """Wait until enough replicas have logged a write that ran here when the table had at least this `version`."""
        key, level = object_key(request.target), request.options.replicas
        if level is Replicas.ONE and self._host.is_leaving():
            level = Replicas.QUORUM  # The other members may cut this node off before its push arrives.
        if result.problem or _is_read(request):
            return result
        if (reason := self._host.exclusion_reason()) is not None:
            return EventualResult(problem=outcome_unknown(reason))
        problem = None if level is Replicas.ONE else await self.quorums.replicate(key, level, version, deadline_s)
        return result if problem is None else EventualResult(problem=problem, observed=result.observed)

    async def _forward(
        self, request: Forward, slots: ReplicatedRange, rounds: Rounds, read_timeout_s: float, deadline_s: float
    ) -> EventualResult | None:
        """Try the other replicas until one may have executed a request. Return None if none has even refused it."""
        self._slow_replicas.probe(slots.peers, object_key(request.target))
        refusal = None
        for node in self._preferred_replicas(slots, key_slot(request.target.key)):
            timeout_s = deadline_s - asyncio.get_running_loop().time()
            if not self.peers.may_respond(node) or timeout_s < MIN_FORWARDED_FRACTION * request.options.timeout_s:
                continue
            if _is_read(request) and request.options == EventualOptions(timeout_s=request.options.timeout_s):
                timeout_s = min(timeout_s, read_timeout_s)  # Any replica can respond at once, so try the next soon.
            options = replace(request.options, timeout_s=timeout_s * FORWARDED_TIME_FRACTION)
            response = await self.peers.ask(node, replace(request, options=options), timeout_s)
            if not isinstance(response, Forwarded):
                if not _is_read(request):
                    reason = f"node {node}, which holds a replica of shard {slots.shard}, did not respond"
                    return EventualResult(problem=outcome_unknown(reason))
            elif response.result is None:
                rounds.repeat()
            elif _may_run_elsewhere(response.result):
                refusal = refusal or response.result
            else:
                return response.result
        return refusal

    def _preferred_replicas(self, slots: ReplicatedRange, slot: int) -> Sequence[NodeId]:
        """Return the other replicas in the order in which to try them.

        Those that are reachable and not slow come first, and among them those in this node's zone. The rest of the
        order depends only on the slot, so that a client usually sees its own writes even without a token.
        """
        first = slot % max(len(slots.peers), 1)
        nodes = sorted(slots.peers[first:] + slots.peers[:first], key=slots.view.learners.__contains__)
        return sorted(
            own_zone_first(self._host, nodes),
            key=lambda node: (not self._host.is_reachable(node), node in self._slow_replicas),
        )

    # --- messages from other nodes -----------------------------------------------------------

    def _on_message(self, sender: NodeId, body: Body, call_id: int) -> None:
        if not self._is_running:
            return
        if isinstance(body, Push):
            self._writer.receive(body)
        elif isinstance(body, WriteReplica):
            self._tasks.spawn(self._serve_write(sender, call_id, body))
        elif isinstance(body, FetchBuckets):
            self.peers.respond(sender, call_id, self._transfer.differing_buckets(body))
        elif isinstance(body, ConfirmResets):
            self.peers.respond(sender, call_id, self._sweeper.confirm_resets(body))
        elif isinstance(body, ListViews):
            self.peers.respond(sender, call_id, self._catch_up.list_views(body))
        elif isinstance(body, Summaries):
            self.anti_entropy.on_summaries(sender, body)
        elif isinstance(body, HandedOff):
            self.anti_entropy.handoffs.on_confirmed(sender, body.handoff_id)
        elif isinstance(body, ReadReplica):
            view = self.quorums.counted_view(object_slot(body.key))
            state = ReplicaState(self._transfer.digest(body.key), view, tuple(self._host.peers()))
            self.peers.respond(sender, call_id, state)
        elif isinstance(body, Forward):
            self._tasks.spawn(self._serve_forwarded(sender, call_id, body))
        elif isinstance(body, ListKeys):
            self.peers.respond(sender, call_id, self.quorums.local_keys(body))
        elif isinstance(body, DescribeSpans):
            self.peers.respond(sender, call_id, describe_spans(self.table, body))
        elif isinstance(body, FetchObjects):
            self.peers.respond(sender, call_id, fetch_objects(self.table, body))

    async def _serve_write(self, sender: NodeId, call_id: int, request: WriteReplica) -> None:
        with suppress(LogFullError):
            if await self._transfer.merge(sender, request.digest, request.timeout_s):
                self.peers.respond(sender, call_id, Logged(self.quorums.counted_view(object_slot(request.digest.key))))

    async def _serve_forwarded(self, sender: NodeId, call_id: int, request: Forward) -> None:
        slots, result = self._placement.range_of(key_slot(request.target.key)), None
        can_run = isinstance(request.call, Deletion) or (
            self._worker.catalogue is not None and not self._worker.is_failing()
        )
        if slots.is_local and can_run and self._find_problem() is None:
            deadline_s = asyncio.get_running_loop().time() + request.options.timeout_s
            result = await self._coordinate(request, deadline_s)
        self.peers.respond(sender, call_id, Forwarded(result))

    # --- background work ---------------------------------------------------------------------

    def on_topology_change(self) -> None:
        if self._is_running:
            has_moved = self._placement.refresh()
            if has_moved:
                self._monitor.on_placement_change()
            self._sweeper.schedule_pass()
            self.peers.on_links_changed()
            self._catch_up.on_topology_change(has_moved)
            if self._is_in_use():
                self._catch_up.log_views()
            self.anti_entropy.on_topology_change(has_moved)

    def _is_in_use(self) -> bool:
        """Return whether the node has eventually consistent classes or data."""
        catalogue = self._worker.catalogue
        return self.table.version > 0 or (catalogue is not None and bool(catalogue.eventual))

    def tick(self, now_ms: int) -> None:
        if self._is_running and self._is_in_use():
            self._catch_up.log_views()
            self.anti_entropy.tick(now_ms)
            self._sweeper.tick(now_ms)

    def is_idle(self) -> bool:
        return self._sweeper.is_idle() and not self.anti_entropy.handoffs.is_dropping()

    def stats(self) -> dict[str, int]:
        """Return the statistics by name, or none if the node has neither such classes nor such data."""
        if not self._is_in_use():
            return {}
        return self._monitor.stats() | {
            "eventual_handoff_slots": self.anti_entropy.handoffs.slot_count(),
            "eventual_catch_up_slots": self._catch_up.slot_count(),
            "eventual_sync_bytes": self.peers.anti_entropy_bytes,
        }

    def shard_usage(self, shard: ShardId) -> tuple[int, int]:
        """Return the number and the size of this node's objects in a shard's slots."""
        parts = [self.table.usage(slots.start, slots.end) for slots in self._placement.ranges if slots.shard == shard]
        return sum([count for count, _ in parts]), sum([size_bytes for _, size_bytes in parts])


def _may_run_elsewhere(result: EventualResult) -> bool:
    """Return whether a replica has not executed a request, for a reason that another replica may not have."""
    return result.problem is not None and result.problem.code == "unavailable" and result.problem.name != OVER_QUOTA


def _is_read(request: Forward) -> bool:
    return isinstance(request.call, ReadFields)
