"""Repairs a slot range from one peer, by comparing Merkle trees and fetching the objects that differ.

    puller                              peer
    DescribeSpans(whole range)    ->
                                  <-    its contexts, and the hashes of up to 16 parts
    DescribeSpans(differing parts) ->   ... until a span is small enough to list the hashes of its rows
    FetchObjects(differing keys)  ->
                                  <-    their full states, each with its context

At the end, the puller adds the contexts from the first response, the *target*, to its own. That is safe only if every
object reflects all dots of the target, although both nodes keep writing during the comparison:

- An object that was equal or was fetched reflects them, provided that the peer's contexts still covered the target.
  They do not if the peer has been wiped or has dropped the range, and the pull then fails.
- A late delta can add an entry that the peer has already removed, to an object that was equal before. The puller
  notices entries whose dots are in the target, and fetches their objects too.
- An update in the target may have removed an entry that the puller has yet to receive. The rows are then equal, so the
  first response lists the removed dots that the target lacks, and the puller merges them together with the target.

The peer keeps no state for a pull. An interrupted pull is not wasted, because the fetched objects are equal next time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.consensus.api.replica import NodeId
from quorate.crdt.context import Dot
from quorate.objects.protocol.eventual import NO_ENTRIES, decode_entries
from quorate.objects.protocol.slot_contexts import SlotContexts
from quorate.services.objects.eventual.merkle import MerkleTree, Span, slot_at, span_of, split_span
from quorate.services.objects.eventual.messages import DescribeSpans, FetchedObjects, FetchObjects, SpanDescriptions
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.records import ObjectDelta, Update
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.store.commands import object_slot

MAX_SPANS_PER_REQUEST: Final = 64
MAX_LISTED_ROWS: Final = 32
MAX_KEYS_PER_FETCH: Final = 1_000
MAX_FETCH_BYTES: Final = 256 << 10
ROWS_PER_TURN: Final = 100
RESPONSE_TIMEOUT_S: Final = 5.0


class PullError(ConnectionError):
    """A pull cannot finish, because the peer has not responded or one side has lost state."""


def describe_spans(table: ObjectTable, request: DescribeSpans) -> SpanDescriptions:
    descriptions: list[list[int] | dict[bytes, int]] = []
    for span in request.spans:
        if table.tree.summarize(span)[1] <= MAX_LISTED_ROWS or span[1] - span[0] == 1:
            descriptions.append({key: row[2] for key, row in table.tree.rows(span)})
        else:
            descriptions.append([table.tree.summarize(part)[0] for part in split_span(span)])
    removals = []
    if request.spans == [span_of(request.start, request.end)]:
        removals = [
            ObjectDelta(key, NO_ENTRIES, dots)
            for key, dots in table.early_removals.items()
            if request.start <= object_slot(key) < request.end
        ]
    return SpanDescriptions(table.contexts.ranges(request.start, request.end), descriptions, removals)


def fetch_objects(table: ObjectTable, request: FetchObjects) -> FetchedObjects:
    objects, size_bytes = [], 0
    for key in request.keys:
        objects.append(table.full_state(key))
        size_bytes += len(key) + len(objects[-1].state)
        if size_bytes >= MAX_FETCH_BYTES:
            break
    return FetchedObjects(objects)


class Pull:
    """One run of anti-entropy, for one slot range and one peer."""

    def __init__(
        self,
        table: ObjectTable,
        merge: Callable[[list[ObjectDelta]], bool],
        peers: PeerChannel,
        scheduler: Scheduler,
        node: NodeId,
        start: int,
        end: int,
    ) -> None:
        """`merge` applies full states to `table`, and returns False if it cannot."""
        self.node: Final = node
        self.start: Final = start
        self.end: Final = end
        self._table: Final = table
        self._merge: Final = merge
        self._peers: Final = peers
        self._scheduler: Final = scheduler
        self._target: SlotContexts | None = None
        self._removals: list[ObjectDelta] = []
        self._wanted: dict[bytes, None] = {}

    async def run(self, adopt: Callable[[Update], None]) -> None:
        """Merge the objects that differ, and then pass the peer's contexts to `adopt`. Raises `PullError`."""
        table = self._table
        first_version, observer = table.version, self._on_entries_added
        spans = [span_of(self.start, self.end)]
        table.observers.append(observer)
        try:
            while spans or self._wanted:
                if spans and len(self._wanted) < MAX_KEYS_PER_FETCH:
                    batch, spans = spans[-MAX_SPANS_PER_REQUEST:], spans[:-MAX_SPANS_PER_REQUEST]
                    spans += await self._compare(batch)
                else:
                    await self._fetch()
        finally:
            table.observers.remove(observer)
        if table.was_dropped(self.start, self.end, first_version):
            raise PullError("this node has handed the slots off in the meantime")
        assert self._target is not None
        removals = [
            delta
            for delta in self._removals
            if not (table.contexts.at(object_slot(delta.key)).covers(delta.context) and table.includes(delta))
        ]
        adopt(Update(tuple(removals), tuple(self._target.ranges(self.start, self.end))))

    def _on_entries_added(self, key: bytes, slot: int, dots: list[Dot]) -> None:
        if self._target is not None and any(dot in self._target.at(slot) for dot in dots):
            self._wanted[key] = None

    async def _compare(self, spans: list[Span]) -> list[Span]:
        """Note the differing keys of small spans, and return the differing parts of large ones."""
        response = await self._peers.ask(self.node, DescribeSpans(self.start, self.end, spans), RESPONSE_TIMEOUT_S)
        if not isinstance(response, SpanDescriptions):
            raise PullError(f"node {self.node} did not respond")
        contexts = SlotContexts(response.contexts)
        if self._target is None:
            self._target, self._removals = contexts, response.removals
        elif not contexts.covers(self._target.ranges(self.start, self.end)):
            raise PullError(f"node {self.node} no longer has the slots")
        tree, differing = self._table.tree.copy(), []
        for span, description in zip(spans, response.spans, strict=True):
            if isinstance(description, dict):
                await self._compare_rows(tree, span, description, self._target)
            else:
                parts = zip(split_span(span), description, strict=True)
                differing += [part for part, their_hash in parts if tree.summarize(part)[0] != their_hash]
        return differing

    async def _compare_rows(self, tree: MerkleTree, span: Span, theirs: dict[bytes, int], target: SlotContexts) -> None:
        for count, (key, (state, position, our_hash)) in enumerate(tree.rows(span), 1):
            their_hash = theirs.pop(key, None)
            if their_hash is None:
                # The peer has either deleted the object or never received it. Only a deletion must be fetched.
                context = target.at(slot_at(position))
                if any(dot in context for dot in decode_entries(state)):
                    self._wanted[key] = None
            elif their_hash != our_hash:
                self._wanted[key] = None
            if count % ROWS_PER_TURN == 0:
                await self._scheduler.turn(Priority.BULK)
        self._wanted.update(dict.fromkeys(theirs))

    async def _fetch(self) -> None:
        assert self._target is not None
        keys = [key for key, _ in zip(self._wanted, range(MAX_KEYS_PER_FETCH), strict=False)]
        response = await self._peers.ask(self.node, FetchObjects(keys), RESPONSE_TIMEOUT_S)
        if not isinstance(response, FetchedObjects):
            raise PullError(f"node {self.node} did not respond")
        for first in range(0, len(response.objects), ROWS_PER_TURN):
            await self._scheduler.turn(Priority.BULK)
            objects = response.objects[first : first + ROWS_PER_TURN]
            if not all(delta.context.covers(self._target.at(object_slot(delta.key))) for delta in objects):
                raise PullError(f"node {self.node} no longer has the slots")
            if not self._merge(objects):
                raise PullError("this node's log cannot take more data now")
            for delta in objects:
                self._wanted.pop(delta.key, None)
