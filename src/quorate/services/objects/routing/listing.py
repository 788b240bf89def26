"""Lists the keys of objects in order, by merging the keys of all shards.

Slots may move during a listing, so asking each shard once could miss a key or return it twice. Each replica therefore
reports which slots its shard owned at the moment that it read its keys. Shards are asked until the responses cover
every slot, and a key that two of them report counts once. A key that exists throughout is thus listed exactly once.

A replica examines a limited number of rows. The merged keys are complete only up to the lowest key at which a replica
stopped, so later ones are dropped, and the next scan resumes there.

A listing is not a snapshot. Like any read that is not eventual, it waits for the prepared transactions that write in
its range, because they may have committed. That includes those that create an object.

A query works in the same way, with positions in an index in place of keys. Any write may make an object match, so a
query waits for the prepared transactions of the whole class.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from quorate.objects.protocol.indexes import Query, key_at
from quorate.objects.protocol.messages import TIMED_OUT, Problem
from quorate.objects.protocol.session_token import NO_TOKEN
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.api import ConsistencyLevel
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, SlotRange
from quorate.services.objects.execution.lock_waits import next_release
from quorate.services.objects.execution.result import (
    KeyPage,
    ObjectReadOptions,
    RequestResult,
    check_session,
    forbidden_by_other_code,
    session_token,
    unavailable,
)
from quorate.services.objects.routing.locator import LocalShard, ShardLocator
from quorate.services.objects.routing.messages import ScanKeys, ScannedKeys, ScanTasks
from quorate.services.objects.routing.reads import read_timeout
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, ShardClient, ShardGone
from quorate.services.objects.store.commands import object_slot
from quorate.services.objects.store.indexes import is_countable
from quorate.services.objects.store.store import ObjectsStore

MAX_PAGE_SIZE: Final = 1_000
MAX_PAGE_BYTES: Final = 4 << 20
"""A page ends with the object that brings its states to this size."""
MIN_ROWS_PER_SHARD: Final = 16
"""Each shard examines twice its share of a scan's limit plus this many rows, so one scan usually fills a page."""
ALL_SLOTS: Final = range(SLOT_COUNT)
SEARCH_TIME_FRACTION: Final = 0.1
"""A query with few matches ends its page after this part of its timeout, so that it makes progress in any class."""
MAX_COUNT_SCANS: Final = 10
"""One request for a count ends after this many scans, so that other listings get their turn."""
INDEX_NOT_READY: Final = "IndexNotReady"
"""The `Problem.name` for a query that has to wait for a rollout or a backfill."""


class ScanFailed(Exception):
    """Raised if some slots could not be scanned by the deadline. `result` is the error for the client."""

    def __init__(self, result: RequestResult) -> None:
        super().__init__(result.problem and result.problem.message)
        self.result = result


class KeyLister:
    """Lists the keys of objects for one node's clients, from local or remote replicas of all shards."""

    def __init__(self, locator: ShardLocator, client: ShardClient) -> None:
        self._locator: Final = locator
        self._client: Final = client
        client.register(ScanKeys, self._serve, needs_leader=False)

    async def list(
        self, query: Query, after: bytes, limit: int, options: ObjectReadOptions, timeout_s: float
    ) -> KeyPage:
        """Return a page of the keys that follow a position, or a page without keys whose result has a problem."""
        start, end = query.range_after(after)
        selection = query if query.conditions or query.is_descending else None
        limit = min(max(limit, 1), MAX_PAGE_SIZE)
        clock_s = asyncio.get_running_loop().time
        deadline_s = clock_s() + timeout_s
        positions: dict[str, bytes] = {}
        results: list[RequestResult] = []
        budget_bytes, has_more = MAX_PAGE_BYTES, True
        while has_more and len(positions) < limit and budget_bytes > 0:
            if selection is not None and results and clock_s() > deadline_s - timeout_s * (1 - SEARCH_TIME_FRACTION):
                after = end if query.is_descending else start[:-1]
                break
            request = ScanKeys(start, end, limit - len(positions), options, selection)
            try:
                scanned = await self._scan_after(results, request, deadline_s)
            except ScanFailed as failure:
                return KeyPage((), failure.result)
            results.append(scanned.result)
            has_more = scanned.resume_key is not None
            if scanned.resume_key is not None:
                start, end = (start, scanned.resume_key) if query.is_descending else (scanned.resume_key, end)
            for position, size_bytes in scanned.sizes.items():
                if len(positions) == limit or budget_bytes <= 0:
                    has_more = True
                    break
                positions.setdefault(key_at(position).decode(), position)
                after = position
                budget_bytes -= size_bytes
        return KeyPage(tuple(positions), weakest_consistency(results), has_more, tuple(positions.values()), after)

    async def count(
        self, query: Query, after: bytes, options: ObjectReadOptions, timeout_s: float
    ) -> tuple[int, bytes, RequestResult]:
        """Count matches that follow a position, with bounded work and without reading states. Raises `ScanFailed`.

        Return the count, the position after which to continue or empty bytes at the end, and the consistency.
        """
        clock_s = asyncio.get_running_loop().time
        start_s, count = clock_s(), 0
        if not after and is_countable(query) and (total := await self._count_locally(query, options, timeout_s)):
            return total[0], b"", total[1]
        results: list[RequestResult] = []
        for _ in range(MAX_COUNT_SCANS):
            request = ScanKeys(*query.range_after(after), MAX_PAGE_SIZE, options, query)
            scanned = await self._scan_after(results, request, start_s + timeout_s)
            results.append(scanned.result)
            count += len(scanned.sizes)
            after = (scanned.resume_key or b"")[:-1]  # A count is never descending.
            if not after or clock_s() > start_s + timeout_s * SEARCH_TIME_FRACTION:
                break
        return count, after, weakest_consistency(results)

    async def _count_locally(
        self, query: Query, options: ObjectReadOptions, timeout_s: float
    ) -> tuple[int, RequestResult] | None:
        """Take a count from the sizes of a local replica's indexes. Return None if the count needs scans instead.

        Only scans can omit the rows of other shards' slots, try another replica, and report an error.
        """
        local = self._locator.readable_replica(FIRST_SHARD)
        if local is None or not local.store.ownership.owns_all:
            return None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s * SEARCH_TIME_FRACTION):
                # This scan waits for the consistency level and for transactions, and checks the rules and indexes.
                scanned = await self._serve(local, ScanKeys(*query.range_after(b""), 1, options, query))
            if scanned is not None and scanned.result.problem is None and local.store.ownership.owns_all:
                return local.store.indexes.count(local.store.objects, query), scanned.result
        return None

    async def _scan_after(self, earlier: Sequence[RequestResult], request: ScanKeys, deadline_s: float) -> ScannedKeys:
        """Run the next scan of a client's request, given the results of its earlier scans.

        Only the first scan of a strong read needs read indexes. Any state that is at least as recent is strong too.
        """
        if not earlier or request.options.level is not ConsistencyLevel.STRONG:
            return await self.scan(request, deadline_s)
        options = replace(request.options, level=ConsistencyLevel.SESSION, token=earlier[-1].token)
        try:
            scanned = await self.scan(replace(request, options=options), deadline_s)
        except ScanFailed as failure:
            raise ScanFailed(later_step_error(failure.result)) from None
        return replace(scanned, result=RequestResult(token=scanned.result.token.merge(options.token)))

    async def scan(self, request: ScanKeys, deadline_s: float, slots: range = ALL_SLOTS) -> ScannedKeys:
        """Return all keys of these slots from `request.start` up to the result's `resume_key`, in order.

        Raises:
            ScanFailed: The deadline, on the event loop's clock, has passed, or a shard has rejected the session.
        """
        responses: Sequence[ScannedKeys] = await self.ask_owners(request, deadline_s, slots)
        scanned = _merge(responses, slots, request.query is not None and request.query.is_descending)
        for response in responses:
            if response.result.problem is not None:
                raise ScanFailed(response.result)
        return scanned

    async def ask_owners(
        self, request: ScanKeys | ScanTasks, deadline_s: float, slots: range = ALL_SLOTS
    ) -> Sequence[Any]:
        """Send a scan to shards until their responses cover these slots, and return them. Raises `ScanFailed`."""
        share = 2 * request.limit // len(self._locator.map.groups) + MIN_ROWS_PER_SHARD
        request = replace(request, limit=min(request.limit, share))
        is_missing = bytearray(SLOT_COUNT)
        is_missing[slots.start : slots.stop] = b"\1" * len(slots)
        responses: list[Any] = []
        awaited: dict[ShardId, None] = {}

        async def ask(shard: ShardId, request: ScanKeys | ScanTasks) -> None:
            with contextlib.suppress(ShardGone):
                # A newer map may show that the shard's slots have left, before this node learns that it was dropped.
                version = self._locator.map.version
                response = await self._client.request_any(shard, request, lambda: self._locator.map.version == version)
                if response is not None:
                    responses.append(response)
                    for start, end in response.slots:
                        is_missing[start:end] = bytes(end - start)
            del awaited[shard]

        try:
            async with asyncio.timeout_at(deadline_s):
                attempt = 0
                while 1 in is_missing:
                    if attempt >= 2:
                        # A slot is frozen, the map is stale, or a replica lags behind the arrival of a slot.
                        request = replace(request, options=request.options.as_strong())
                        self._locator.ask_next_peer(self._locator.owner(is_missing.find(1)))
                        await asyncio.sleep(RETRY_DELAY_S / 2)
                    # A missing slot is either where the map has it, or already at its target.
                    shard_map = self._locator.map
                    ranges = shard_map.target if attempt % 2 and shard_map.target else shard_map.ranges
                    awaited.update(_owners(ranges, is_missing))
                    await asyncio.gather(*[ask(shard, request) for shard in awaited])
                    attempt += 1
        except TimeoutError:
            raise ScanFailed(self._timeout_result([*awaited], is_missing.find(1), attempt > 0)) from None
        return responses

    def _timeout_result(self, awaited: Sequence[ShardId], slot: int, was_misrouted: bool) -> RequestResult:
        if slot < 0:
            return unavailable(TIMED_OUT)
        shard = min(
            awaited, key=lambda shard: not self._locator.is_leaderless(shard), default=self._locator.owner(slot)
        )
        return read_timeout(self._locator, shard, slot if was_misrouted else None)

    async def _serve(self, shard: LocalShard, request: ScanKeys) -> ScannedKeys | None:
        if not shard.has_caught_up:
            return None
        info = await shard.read_gate.wait(request.options)
        if info is None:
            return None
        store, start, end, limit = shard.store, request.start, request.end, request.limit
        if (lost := check_session(store, shard.group, request.options)) is not None:
            return ScannedKeys({}, None, store.held_slots(), lost)
        query = request.query
        if store.locks and request.options.level is not ConsistencyLevel.EVENTUAL:
            if query is None and len(keys := store.objects.keys(start, end, limit + 1)) > limit:
                end = keys[-1]
            # Each lock is awaited once. A transaction that is prepared later cannot have finished before this began.
            for key in store.locks.write_locked_keys(*((start, end) if query is None else query.key_range())):
                if store.locks.is_write_locked(key):
                    await next_release(store.locks, key)
        if request.options.is_client:
            type_name = start.partition(b"\0")[0].decode() if query is None else query.type_name
            if (type_name, "list") in store.fence.disabled:
                refusal = RequestResult(problem=forbidden_by_other_code(type_name, "list"))
                return ScannedKeys({}, None, store.held_slots(), refusal)
        if query is None:
            keys = store.objects.keys(start, end, limit + 1)
            if len(keys) > limit:
                end = keys.pop()
            found, resume_key = {key: key for key in keys}, None if end == request.end else end
        elif (problem := _check_indexes(store, query)) is not None:
            return ScannedKeys({}, None, store.held_slots(), RequestResult(problem=problem))
        else:
            positions, last = store.indexes.scan(store.objects, query, start, end, limit)
            head = f"{query.type_name}\0".encode()
            found = {head + key_at(position): position for position in positions}
            keys, resume_key = [*found], last if last is None or query.is_descending else last + b"\0"
        # An eventual scan may have passed the lock of a transaction that committed long ago.
        age_ms = None if store.locks and request.options.level is ConsistencyLevel.EVENTUAL else info.age_ms
        ownership = store.ownership
        if not ownership.owns_all:
            # The store also holds rows that were released but not purged yet, and rows that are still being adopted.
            keys = [key for key in keys if ownership.owns(object_slot(key))]
        return ScannedKeys(
            {found[key]: len((store.objects.get(key) or (0, b""))[1]) for key in keys},
            resume_key,
            tuple([(first, stop) for first, stop, _ in ownership.ranges()]),
            RequestResult(token=session_token(store, shard.group), level=info.level, age_ms=age_ms),
        )


def later_step_error(result: RequestResult) -> RequestResult:
    """Return the client's error for a read that used the token of an earlier step of the same listing.

    If that token is lost, the client only has to repeat the request, which checks its own session again.
    """
    if result.problem is not None and result.problem.code == "session_lost":
        return unavailable("a shard was recovered during the request")
    return result


def _check_indexes(store: ObjectsStore, query: Query) -> Problem | None:
    """Return the error for a query that would miss objects, because they have no entry in one of its indexes."""
    for condition in query.conditions:
        if count := store.indexes.count_missing(store.objects, query.type_name, condition.index_id):
            is_fenced = (query.type_name, condition.index_id) in store.fence.indexes
            reason = "is in progress" if is_fenced else "starts once every node runs the code that declares the index"
            return Problem(
                "unavailable",
                INDEX_NOT_READY,
                f"the index of {query.type_name}.{condition.index_id.split()[0]} is not ready: it lacks {count} "
                f"objects of shard {store.shard}, and the backfill {reason}; retry later, or see the nodes' logs",
            )
    return None


def _owners(ranges: Iterable[SlotRange], is_missing: bytearray) -> dict[ShardId, None]:
    return {slots.shard: None for slots in ranges if is_missing.find(1, slots.start, slots.end) >= 0}


def _merge(responses: Sequence[ScannedKeys], slots: range, is_descending: bool) -> ScannedKeys:
    first = max if is_descending else min
    resume_key = first([response.resume_key for response in responses if response.resume_key is not None], default=None)
    sizes = {key: size_bytes for response in responses for key, size_bytes in response.sizes.items()}
    keys = sorted(
        [key for key in sizes if resume_key is None or (key < resume_key) != is_descending], reverse=is_descending
    )
    result = weakest_consistency([response.result for response in responses])
    return ScannedKeys({key: sizes[key] for key in keys}, resume_key, ((slots.start, slots.stop),), result)


def weakest_consistency(results: Sequence[RequestResult]) -> RequestResult:
    """Return the consistency that all of these reads have met, with a session token that covers them all."""
    token, level = NO_TOKEN, ConsistencyLevel.STRONG
    for result in results:
        token = token.merge(result.token)
        if result.level is not ConsistencyLevel.STRONG:
            level = result.level
    ages_ms = [result.age_ms for result in results if result.age_ms is not None]
    return RequestResult(token=token, level=level, age_ms=max(ages_ms) if len(ages_ms) == len(results) else None)
