"""The messages about eventually consistent objects that the routers of two nodes exchange."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.objects.eventual.records import ObjectDelta
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult


class Push(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Carries encoded `Update` records for the receiver to merge and log."""

    records: list[bytes]


class Logged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Confirms that a `Push` is durable."""


class ReadReplica(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Requests a replica's state of one object, for a quorum read or a session."""

    key: bytes


class ReplicaState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The response to `ReadReplica`."""

    state: ObjectDelta
    is_replica: bool
    """Whether the sender holds the object's slot according to its own slot map."""
    peers: tuple[NodeId, ...]
    """The other members that the sender knows."""


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Asks a replica to coordinate a client's request. The reply is `Forwarded`."""

    target: ObjectName
    call: Call | None
    """None deletes the object."""
    options: EventualOptions


class Forwarded(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The response to `Forward`."""

    result: EventualResult | None
    """None if the node has no replica, and has not executed the request."""


class ListKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Requests the first keys of a class that follow `after_key`."""

    type_name: str
    after_key: str
    limit: int


class KeyList(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The response to `ListKeys`."""

    keys: list[str]
    contexts: list[SlotContext]
    held: list[tuple[int, int]]
    """The slot ranges of which the sender is a replica."""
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


Body: TypeAlias = (
    Push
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
