"""The frames that the browser draws. A frame describes one moment of a run, and needs no protocol knowledge to draw.

A field of type `Text | str` holds a plain string for a name or value that is the same in every language.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec

from quorate.player.text import Text, to_json

EntryState: TypeAlias = Literal["volatile", "durable", "committed"]
MessageKind: TypeAlias = Literal["request", "response", "rejection", "heartbeat"]
ReadState: TypeAlias = Literal["waiting", "answered", "stale", "failed"]


class EntryView(msgspec.Struct, frozen=True):
    """One cell of a node's log."""

    index: int
    label: str
    state: EntryState
    term: str = ""


class TallyView(msgspec.Struct, frozen=True):
    """The votes, promises or acknowledgements that a node has counted."""

    name: Text | str
    needed: int
    granted: Sequence[int]
    refused: Sequence[int] = ()


class ProgressView(msgspec.Struct, frozen=True):
    """A leader's record of one follower's log."""

    node: int
    next_index: int
    match_index: int


class StateView(msgspec.Struct, frozen=True):
    """A node's protocol state. For a crashed node, it shows what is on the disk."""

    role: Text | str = ""
    term: Text | str = ""
    """The term, ballot, epoch or round with its name, such as "term 3". The number selects its color."""
    detail: Text | str = ""
    """A few more words, such as "voted for 2"."""
    log: Sequence[EntryView] = ()
    emphasis: Literal["leader", "candidate", "none"] = "none"
    tallies: Sequence[TallyView] = ()
    followers: Sequence[ProgressView] = ()


class NodeView(msgspec.Struct, frozen=True):
    """A node or client in a frame."""

    id: int
    name: str
    is_up: bool
    clock: int
    """Its Lamport clock."""
    state: StateView
    timeout_ms: float | None = None
    """The time until its timer fires, if that is known."""
    side: int = 0
    """Nodes on different sides of a partition cannot reach each other."""


class ContentView(msgspec.Struct, frozen=True):
    """The class of a message and its formatted fields."""

    name: str
    fields: Mapping[str, str]


class MessageView(msgspec.Struct, frozen=True):
    """A message in flight."""

    id: int
    sender: int
    receiver: int
    label: Text | str
    kind: MessageKind
    progress: float
    """From 0 at the sender to 1 at the receiver."""
    content: ContentView | None = None
    """None in a recording of a trace, which keeps only the labels."""


class ReadView(msgspec.Struct, frozen=True):
    """A client's read, which is `stale` if it missed a write that was acknowledged before it began."""

    number: int
    node: int
    level: str
    state: ReadState
    value: str | None
    """The result, which is empty before the first write. None if the read is waiting or has failed."""
    title: Text
    status: Text


class ViolationView(msgspec.Struct, frozen=True):
    """A violated guarantee."""

    explanation: Text | str
    report: Text | str = ""
    """The checker's own message."""


class Statistics(msgspec.Struct, frozen=True):
    """The costs of a run so far."""

    messages: int
    heartbeats: int
    """The number of `messages` that are heartbeats or responses to them."""
    writes: int
    commits: int
    mean_commit_ms: float | None


class Frame(msgspec.Struct, frozen=True):
    """The state of a run after one step, with a sentence that explains the step."""

    time_ms: float
    sentence: Text | str
    nodes: Sequence[NodeView]
    messages: Sequence[MessageView]
    active_node: int | None = None
    """The node at which the step happened."""
    delivered: int | None = None
    """The id of the message that arrived in this step. Any other message that has disappeared was lost."""
    violation: ViolationView | None = None
    statistics: Statistics | None = None
    caption: Text | str = ""
    """What a scenario is showing in this part of the run."""
    reads: Sequence[ReadView] = ()
    """The pending reads and the latest finished ones, in the order in which they began."""


class TranscriptLine(msgspec.Struct, frozen=True):
    """The explanation of the step that led to position `at` of a run."""

    at: int
    time_ms: float
    sentence: Text | str
    caption: Text | str = ""
    """The scenario's caption, or the protocol in a comparison."""


class Recording(msgspec.Struct, frozen=True):
    """A finished run, which the player can show without a server."""

    title: Text | str
    frames: Sequence[Frame]
    conclusion: Text | str = ""


def digest_of(frames: Sequence[Frame], history: bytes = b"") -> str:
    """Return a short hash of frames, by which readers can tell that they see the same run."""
    return hashlib.sha256(history + to_json(frames)).hexdigest()[:16]
