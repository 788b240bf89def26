"""Copies one object's state from another replica, with messages whose size follows the difference between them.

The result always equals that of merging the peer's full state. The peer first sends a `Digest`, and the receiver takes
the first of these steps that applies:

1. A small state is in the digest.
2. If the local context covers the peer's, the local state already reflects every update that the peer has seen. This is
   the common case, because deltas travel ahead of digests on the same connection.
3. If the hashes are equal, only the context is new.
4. Otherwise a delta was lost or is still in flight. As in rsync, the receiver divides its entries into buckets and
   sends their hashes. The peer returns the buckets that differ, and the receiver assembles the peer's state from both.
   The hashes and one bucket each take about the square root of eight times the state's size: 3 KiB for 1 MiB.
"""

from __future__ import annotations

from math import isqrt
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.crdt.entries import Entries
from quorate.objects.protocol.eventual import decode_entries, encode_entries
from quorate.services.objects.eventual.merkle import row_hash
from quorate.services.objects.eventual.messages import Digest, FetchBuckets, FetchedBuckets
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.records import ObjectDelta
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import SMALL_STATE_BYTES, Writer

HASH_BYTES: Final = 8


class LogFullError(Exception):
    """A peer's state cannot be merged, because this node's disk is full or too slow."""


class Transfer:
    """Describes one node's objects to other replicas, and merges the states that they describe."""

    def __init__(self, table: ObjectTable, writer: Writer, peers: PeerChannel) -> None:
        self._table: Final = table
        self._writer: Final = writer
        self._peers: Final = peers

    def digest(self, key: bytes) -> Digest:
        state = self._table.get(key)
        is_small = len(state) <= SMALL_STATE_BYTES
        return Digest(key, self._table.context_of(key), state if is_small else self._table.hash_of(key))

    def differing_buckets(self, request: FetchBuckets) -> FetchedBuckets:
        key, buckets = request.key, _split(self._table.get(request.key), len(request.hashes))
        differing = {
            index: bucket for index, bucket in enumerate(buckets) if row_hash(key, bucket) != request.hashes[index]
        }
        return FetchedBuckets(differing, self._table.context_of(key))

    async def merge(self, node: NodeId, digest: Digest, timeout_s: float) -> bool:
        """Merge at least the state that a peer's digest describes. Return False if the peer has not provided it.

        Raises:
            LogFullError: The state has something new, for which the log has no room.
        """
        table, key = self._table, digest.key
        if isinstance(digest.state, bytes):
            state = ObjectDelta(key, digest.state, digest.context)
        elif table.context_of(key).covers(digest.context):
            return True
        elif digest.state == table.hash_of(key):
            state = ObjectDelta(key, table.get(key), digest.context)
        else:
            buckets = _split(table.get(key), isqrt(len(table.get(key)) // HASH_BYTES) + 1)
            request = FetchBuckets(key, [row_hash(key, bucket) for bucket in buckets])
            response = await self._peers.ask(node, request, timeout_s)
            # The peer's context shrinks if it has handed the slot off since it sent the digest.
            if not isinstance(response, FetchedBuckets) or not response.context.covers(digest.context):
                return False
            entries: Entries = {}
            for index, bucket in enumerate(buckets):
                entries |= decode_entries(response.buckets.get(index, bucket))
            state = ObjectDelta(key, encode_entries(entries), response.context)
        if not self._writer.merge([state]):
            raise LogFullError
        return True


def _split(state: bytes, count: int) -> list[bytes]:
    """Divide a state's entries into buckets by their dots, and encode each bucket."""
    buckets: list[Entries] = [{} for _ in range(count)]
    for dot, entry in decode_entries(state).items():
        buckets[dot[1] % count][dot] = entry
    return [encode_entries(bucket) for bucket in buckets]
