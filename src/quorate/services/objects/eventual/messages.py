"""The messages about eventually consistent objects that the routers of two nodes exchange."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.crdt.context import CausalContext, Dot
from quorate.objects.protocol.messages import Deletion, ObjectName, ReplicaOperation
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.objects.eventual.records import ObjectDelta
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult
from quorate.services.objects.eventual.views import View, ViewHistory


class Push(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Carries encoded `Update` records for the receiver to merge and log."""

    records: list[bytes]


class Digest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes a replica's state of one object, so that another replica can tell whether it lacks anything."""

    key: bytes
    context: CausalContext
    state: bytes | int
    """The encoded entries if they are small, and otherwise their hash."""


class WriteReplica(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Asks a replica to merge the sender's state of one object, for a quorum write or a read repair."""

    digest: Digest
    timeout_s: float


class Logged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Confirms that the state that a `WriteReplica` described is durable."""

    view: View | None
    """The view in which the sender counts as a replica. See `Quorums.counted_view`."""


class ReadReplica(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Requests a replica's state of one object, for a quorum read or a session."""

    key: bytes


class ReplicaState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The response to `ReadReplica`."""

    digest: Digest
    view: View | None
    """The view in which the sender counts as a replica."""
    peers: tuple[NodeId, ...]
    """The other members that the sender knows."""


class FetchBuckets(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """Requests the parts of an object's state that differ from the sender's. See `transfer`."""

    key: bytes
    hashes: list[int]


class FetchedBuckets(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """The response to `FetchBuckets`."""

    buckets: dict[int, bytes]
    """The encoded entries of each differing bucket, by its index."""
    context: CausalContext


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Asks a replica to coordinate a client's request. The reply is `Forwarded`."""

    target: ObjectName
    call: ReplicaOperation | Deletion
    options: EventualOptions


class Forwarded(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The response to `Forward`."""

    result: EventualResult | None
    """None if the node has not executed the request, because it has no replica or cannot run methods."""


class ListKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Requests the first keys of a class that follow `after_key`."""

    type_name: str
    after_key: str
    limit: int


class KeyList(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The response to `ListKeys`."""

    keys: list[str]
    contexts: list[SlotContext]
    held: list[tuple[int, int, View | None]]
    """The slot ranges of which the sender is a replica, each with the view in which it counts as one."""
    peers: tuple[NodeId, ...]
    """The other members that the sender knows."""


class RangeSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The Merkle hash and the contexts of the slots from `start` up to but excluding `end`."""

    start: int
    end: int
    hash: int
    contexts: list[SlotContext]
    handoff_id: int = 0
    """If not 0, the sender is no longer a replica. The receiver must pull the range, and then send `HandedOff`."""


class Summaries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Describes the sender's state of the slot ranges that the receiver holds."""

    ranges: list[RangeSummary]


class HandedOff(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Confirms that the sender has durably merged the state that a `RangeSummary` described."""

    handoff_id: int


class DescribeSpans(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Requests the next level of the Merkle tree in some spans of a slot range."""

    start: int
    end: int
    spans: list[tuple[int, int]]


class SpanDescriptions(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """The response to `DescribeSpans`."""

    contexts: list[SlotContext]
    spans: list[list[int] | dict[bytes, int]]
    """For a large span, the hashes of its parts (`split_span`). For a small one, the hash of each row by its key."""
    removals: list[ObjectDelta] = []
    """If the request named the whole range, its `ObjectTable.early_removals`, as deltas."""


class FetchObjects(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Requests the full states of objects that differ."""

    keys: list[bytes]


class FetchedObjects(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """The response to `FetchObjects`. It may hold only the first objects, but at least one."""

    objects: list[ObjectDelta]


class ListViews(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Requests the view histories of slot ranges."""

    ranges: list[tuple[int, int]]


class ViewList(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """The response to `ListViews`."""

    histories: list[ViewHistory]


class ConfirmResets(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """Asks whether reset tallies may be discarded. See `repair.sweeper`."""

    objects: list[tuple[bytes, bytes, tuple[NodeId, ...]]]
    """The key of each object, its encoded reset tallies, and its replicas other than the sender."""


class ConfirmedResets(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """The response to `ConfirmResets`."""

    dots: list[Dot]
    members: dict[NodeId, str]
    """The only nodes from which the sender accepts data, or nothing if it is not certain of them."""


Body: TypeAlias = (
    Push
    | ConfirmResets
    | ConfirmedResets
    | WriteReplica
    | FetchBuckets
    | FetchedBuckets
    | ListViews
    | ViewList
    | Logged
    | ReadReplica
    | ReplicaState
    | Forward
    | Forwarded
    | ListKeys
    | KeyList
    | Summaries
    | HandedOff
    | DescribeSpans
    | SpanDescriptions
    | FetchObjects
    | FetchedObjects
)


class Envelope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message, with the number that matches a response to its request."""

    body: Body
    call_id: int = 0
    """0 if the sender expects no response."""
    is_response: bool = False
