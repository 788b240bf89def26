"""What nodes say to each other beside consensus, and what an entry's payload holds.

A payload is the leader's time stamp and the batches that one turn of its loop gathered,
its own and those that other nodes forwarded.  A batch carries the id under which its
origin waits for it: (node, boot, sequence).  Position alone would not do: after a change
of leaders another entry may stand where a node expected its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final, TypeAlias, get_args

import msgspec

from quorate.consensus.api.membership import PREFIX
from quorate.consensus.api.replica import ConsensusProtocol, Message
from quorate.consensus.common.validation import MAX_NUMBER
from quorate.net.framing import FrameError
from quorate.node.monitoring.event_log import Happening
from quorate.runtime import format_version
from quorate.runtime.format_version import FIRST, NEWEST, UnknownFormat

MAX_CHECKED: Final = 16
"""Entries that are kept decoded from their arrival until they are applied; of more, the oldest are decoded again."""

Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=MAX_NUMBER)]
"""What nodes count and compute with."""


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Commands of one door, in order, under the id by which their node knows them again."""

    origin: int
    boot: int
    """Drawn at random when the process started: an earlier life of a node has no waiters."""
    sequence: int
    commands: list[bytes]


class Payload(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content of an entry that carries commands."""

    time_ms: Number
    """Unix time by the leader's clock; stores see it clamped so that it never goes back."""
    batches: list[Batch]
    format: int = FIRST
    """By which stores apply it (`Store.common_format`).  As with the time, it never goes back for them."""


class Forward(Message, frozen=True, array_like=True, tag="Forward", gc=False):
    """A follower asks the leader of `generation` to append a batch.  Never sent twice."""

    generation: int
    batch: Batch


class ForwardRefused(Message, frozen=True, array_like=True, tag="ForwardRefused", gc=False):
    """The batch `sequence` of `boot` was not appended.  `disk_full` tells why: else this is no leader any more."""

    boot: int
    sequence: int
    disk_full: bool


class Note(Message, frozen=True, array_like=True, tag="Note", gc=False):
    """From one service's door to the same service's door on another node."""

    content: bytes


class Room(Message, frozen=True, array_like=True, tag="Room", gc=False):
    """Whether the sender's disk is full: a leader takes no write that no quorum has room for."""

    full: bool


class Hold(Message, frozen=True, array_like=True, tag="Hold", gc=False):
    """From a leader that hands over: forward nothing more in this generation, and say when all of it is answered."""

    generation: int


class Held(Message, frozen=True, array_like=True, tag="Held", gc=False):
    """Answer to `Hold`: nothing that the sender forwarded in this generation is under way any more."""

    generation: int


class HoldEnded(Message, frozen=True, array_like=True, tag="HoldEnded", gc=False):
    """The leader of this generation leads on: forward again."""

    generation: int


class Question(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """From a group's leader: what does this part of the store come to when exactly this position is applied?"""

    position: int
    part: bytes
    """As a store of this format names it; another one has no answer."""
    format: int


class Checksum(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to a `Question`."""

    position: int
    part: int
    """CRC-32 of its name."""
    value: int


class Positions(Message, frozen=True, array_like=True, tag="Positions", gc=False):
    """How far the sender is with each of its groups: others judge by it who has caught up, and who holds other data."""

    applied: dict[int, int]
    questions: Mapping[int, Question] = {}
    """New ones, of groups that the sender leads."""
    checksums: Mapping[int, Checksum] = {}
    """Its last answers."""
    members: int = 0
    """Which version of the list of members it has."""
    format: int = FIRST
    """The format that the sender writes. The other members adopt it."""


class Met(Message, frozen=True, array_like=True, tag="Met", gc=False):
    """While a cluster forms: which first members the sender has met, with their incarnations, written down."""

    met: dict[int, str]


class Stopping(Message, frozen=True, array_like=True, tag="Stopping", gc=False):
    """The sender stops in order: it takes no leadership any more."""


class Look(Message, frozen=True, array_like=True, tag="Look", gc=False):
    """Somebody looks at the sender's console: how are you?"""

    after_ms: int
    """It has heard what happened up to then."""
    wants_samples: bool


class Report(Message, frozen=True, array_like=True, tag="Report", gc=False):
    """Answer to `Look`."""

    status: bytes
    """JSON."""
    happenings: list[Happening]
    samples: bytes
    """JSON, or nothing."""


class Yield(Message, frozen=True, array_like=True, tag="Yield", gc=False):
    """To a group's leader: an operator wants `to` to lead."""

    to: int


NodeMessage: TypeAlias = (
    Forward
    | ForwardRefused
    | Note
    | Room
    | Hold
    | Held
    | HoldEnded
    | Positions
    | Met
    | Stopping
    | Look
    | Report
    | Yield
)


NODE_MESSAGES: Final = frozenset(get_args(NodeMessage))


class PayloadCodec:
    """Encodes and decodes payloads."""

    def __init__(self) -> None:
        self.encode = msgspec.msgpack.Encoder().encode
        self._decoder = msgspec.msgpack.Decoder(Payload)
        self._checked: dict[int, tuple[bytes, Payload]] = {}
        """By the `id` of the encoded bytes, which therefore have to be kept as well."""

    def check(self, data: bytes) -> None:
        """Raises as `decode` does.  `decode` of the same object mostly follows, and finds the work done."""
        self._checked[id(data)] = data, self._decode(data)
        if len(self._checked) > MAX_CHECKED:
            del self._checked[next(iter(self._checked))]

    def decode(self, data: bytes) -> Payload:
        """Raises msgspec.DecodeError or UnknownFormat: a committed entry that cannot be read stops the node."""
        checked = self._checked.pop(id(data), None)
        return self._decode(data) if checked is None else checked[1]

    def _decode(self, data: bytes) -> Payload:
        payload = self._decoder.decode(data)
        if payload.format > NEWEST:
            format_version.check("an entry of the log", payload.format, NEWEST)
        return payload


def items_decoder(protocols: Iterable[ConsensusProtocol]) -> msgspec.msgpack.Decoder[list[tuple[int, Message]]]:
    """A decoder for a frame's items, (group, message) each, where a message is a protocol's or the node's.

    It raises msgspec.DecodeError.
    """
    message_type: Any = reduce(or_, (protocol.message_type for protocol in protocols), NodeMessage)
    return msgspec.msgpack.Decoder(list[tuple[int, message_type]])


class FrameReader:
    """Reads frames from a peer, and sees to it that no group gets messages of a protocol that is not its own."""

    def __init__(self, protocols: Mapping[int, ConsensusProtocol], payloads: PayloadCodec) -> None:
        """`protocols`: group -> what it runs on.  `payloads`: of those who apply the entries that are read here."""
        self._protocols = protocols
        self._payloads = payloads
        self._decode = items_decoder(protocols.values()).decode
        self._types = {
            group: frozenset((*get_args(protocol.message_type), *get_args(NodeMessage)))
            for group, protocol in protocols.items()
        }

    def read(self, body: bytes) -> list[tuple[int, Message]]:
        """(group, message) each; of groups that are not here anything may come.

        Raises msgspec.DecodeError, UnicodeDecodeError and FrameError, for which the connection is cut.
        """
        items = self._decode(body)
        types = self._types
        for group, message in items:
            if group not in types:
                continue
            if type(message) not in types[group]:
                raise FrameError(
                    f"group {group} runs on {self._protocols[group].name}, which knows no message "
                    f"{type(message).__struct_config__.tag!r}"
                )
            for payload in message.payloads():
                # An entry that cannot be read, once committed, would end every node, and again when it is started.
                if payload and payload[:1] != PREFIX:
                    self._check(payload)
        return items

    def _check(self, payload: bytes) -> None:
        try:
            self._payloads.check(payload)
        except UnknownFormat as error:
            raise FrameError(str(error)) from error
