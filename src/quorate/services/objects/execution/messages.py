"""What doors say to one another: calls go to the leader, and answers come back.

Notes are at most once (`Group.tell`).  So whoever asked asks again, under the same request id.
"""

from __future__ import annotations

import asyncio
from typing import Final, TypeAlias

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import Call, ObjectName, Problem
from quorate.services.api import Group


class Ask(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Carry a call out, if you lead."""

    number: int
    """Of the one who asks; nobody else's is the same, a former process's neither."""
    target: ObjectName
    call: Call
    left_ms: int
    """The caller waits no longer."""
    attempt: int = 1
    """How often it was asked by now."""
    again: bool = False
    """The client has asked for it before, maybe at another node."""


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """What came of it."""

    number: int
    answer: bytes
    problem: Problem | None
    token: int
    attempt: int


Note: TypeAlias = Ask | Answer


class Post:
    """Gathers what goes to the same node during a turn of the loop."""

    def __init__(self, group: Group) -> None:
        self._group: Final = group
        self._waiting: dict[NodeId, list[Note]] = {}
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(list[Note]).decode

    def send(self, node: NodeId, note: Note) -> None:
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._flush)
        self._waiting.setdefault(node, []).append(note)

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for node, notes in waiting.items():
            self._group.tell(node, self._encode(notes))

    def read(self, data: bytes) -> list[Note]:
        """Raises ValueError."""
        try:
            return self._decode(data)
        except msgspec.MsgspecError as error:
            raise ValueError(f"no notes between doors of objects: {error}") from error
