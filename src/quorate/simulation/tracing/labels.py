"""What bytes on the simulated network mean, in a few words, for traces and diagrams.

Only where a run is recorded.  Bytes that make no sense, or that are the middle of something larger, are told by
their number: a label explains a run and decides nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from types import MappingProxyType
from typing import TypeAlias

import msgspec

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.paxos.ballots import owner_of, round_of
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from quorate.net.framing import HEADER_BYTES
from quorate.net.http2 import frames
from quorate.node.replication.messages import Forward, items_decoder
from quorate.wire.zookeeper.protocol import NOTIFICATION_XID, PING_XID, REPLY_HEADER, REQUEST_HEADER, Op

Address: TypeAlias = tuple[str, int]
_LENGTH = Struct(">I")
_HTTP2_FRAMES = MappingProxyType(
    {
        frames.DATA: "DATA",
        frames.HEADERS: "HEADERS",
        frames.CONTINUATION: "CONTINUATION",
        frames.RST_STREAM: "RST_STREAM",
        frames.SETTINGS: "SETTINGS",
        frames.PING: "PING",
        frames.GOAWAY: "GOAWAY",
        frames.WINDOW_UPDATE: "WINDOW_UPDATE",
    }
)
_OPS = MappingProxyType({int(op): op.name.lower().replace("_", " ") for op in Op})


class Labels:
    """Describes what goes over the ports of a cluster: `network.describe`."""

    def __init__(
        self,
        peer_port: int,
        client_port: int,
        describe_client: Callable[[bytes, bool], str],
    ) -> None:
        self._decode = items_decoder(PROTOCOLS.values()).decode
        self._peer_port = peer_port
        self._client_port = client_port
        self._describe_client = describe_client
        """(bytes, whether they come from the client) to text."""

    def __call__(self, source: Address, target: Address, data: bytes) -> str:
        if self._peer_port in (source[1], target[1]):
            return ", ".join(self._peer_labels(data))
        if self._client_port in (source[1], target[1]):
            return self._describe_client(data, target[1] == self._client_port)
        return f"{len(data)} bytes"

    def _peer_labels(self, data: bytes) -> Iterator[str]:
        for body in _frames(data):
            if not body:
                yield "heartbeat of the link"
                continue
            try:
                yield from (message_label(message) for _, message in self._decode(body))
            except msgspec.MsgspecError:
                yield _tagged_label(body)


def _frames(data: bytes) -> Iterator[bytes]:
    start = 0
    while start + HEADER_BYTES <= len(data):
        (length,) = _LENGTH.unpack_from(data, start)
        yield data[start + HEADER_BYTES : start + HEADER_BYTES + length]
        start += HEADER_BYTES + length


def _tagged_label(body: bytes) -> str:
    """Handshakes and snapshot transfers are maps with a tag."""
    try:
        value = msgspec.msgpack.decode(body)
    except msgspec.MsgspecError:
        return f"{len(body)} bytes"
    return str(value["type"]) if isinstance(value, dict) and "type" in value else f"{len(body)} bytes"


def describe_zookeeper(data: bytes, from_client: bool) -> str:
    """Requests by their operation and path, replies by zxid and error."""
    labels = []
    for body in _frames(data):
        if len(body) < REQUEST_HEADER.size:
            labels.append(f"{len(body)} bytes")
        elif from_client:
            labels.append(_request_label(body))
        else:
            labels.append(_reply_label(body))
    return ", ".join(labels)


def _request_label(body: bytes) -> str:
    xid, op = REQUEST_HEADER.unpack_from(body)
    if xid == PING_XID:
        return "ping"
    if xid == 0:
        return "connect"
    text = _OPS.get(op, f"operation {op}")
    start = REQUEST_HEADER.size
    if len(body) >= start + _LENGTH.size:
        (length,) = _LENGTH.unpack_from(body, start)
        path = body[start + _LENGTH.size : start + _LENGTH.size + length]
        if 0 < length < 200 and path.startswith(b"/"):
            text += f" {path.decode(errors='replace')}"
    return f"{text} #{xid}"


def _reply_label(body: bytes) -> str:
    if len(body) < REPLY_HEADER.size:
        return f"{len(body)} bytes"
    xid, zxid, error = REPLY_HEADER.unpack_from(body)
    if xid == PING_XID:
        return "ping answered"
    if xid == NOTIFICATION_XID:
        return "watch event"
    if xid == 0:
        return "session"
    return f"reply #{xid} zxid {zxid}" + (f" error {error}" if error else "")


def describe_http2(data: bytes) -> str:
    """Frames by kind and stream; DATA by its length.  Headers are compressed with what went before them."""
    data = data.removeprefix(frames.PREFACE)
    labels = []
    start = 0
    while start + frames.HEAD_BYTES <= len(data):
        length_and_kind, _, stream_id = frames.HEAD.unpack_from(data, start)
        length, kind = length_and_kind >> 8, length_and_kind & 0xFF
        name = _HTTP2_FRAMES.get(kind, f"frame {kind}")
        stream = f" #{stream_id}" if stream_id else ""
        labels.append(f"{name}{stream} {length} bytes" if kind == frames.DATA else f"{name}{stream}")
        start += frames.HEAD_BYTES + length
    return ", ".join(labels) or f"{len(data)} bytes"


def message_label(message: Message) -> str:
    """A message between nodes."""
    match message:
        case raft.RaftMessage():
            return _raft_label(message)
        case paxos.PaxosMessage():
            return _paxos_label(message)
        case zab.ZabMessage():
            return _zab_label(message)
        case Forward():
            return f"Forward {len(message.batch.commands)} commands"
        case _:
            return type(message).__name__


def generation_label(protocol_name: str, generation: int) -> str:
    """A generation under the protocol's own name; of a void entry, which has none, "void"."""
    match protocol_name.partition(":")[0]:
        case "raft":
            return f"term {generation}"
        case "zab":
            return f"epoch {generation}"
        case "paxos":
            return f"ballot {_ballot(generation)}" if generation else "void"
        case _:
            return f"generation {generation}"


def _positions(entries: Sequence[Entry]) -> str:
    first, last = entries[0].position, entries[-1].position
    return f"{first}" if first == last else f"{first}..{last}"


# --- Raft ----------------------------------------------------------------------------------------


def _raft_label(message: raft.RaftMessage) -> str:
    term = f"term {message.term}"
    match message:
        case raft.Append(entries=()):
            return f"heartbeat {term} round {message.round}"
        case raft.Append():
            return f"Append {_positions(message.entries)} {term} commit {message.commit_position}"
        case raft.Appended():
            return f"Appended {message.match_position} {term}"
        case raft.AppendRejected():
            return f"AppendRejected {message.rejected_position} {term}"
        case raft.Commit():
            return f"Commit {message.commit_position} {term}"
        case raft.RequestVote():
            kind = "RequestPreVote" if message.pre_vote else "RequestVote"
            return f"{kind} {term} last {message.last_position}/{message.last_term}"
        case raft.Vote():
            kind = "PreVote" if message.pre_vote else "Vote"
            return f"{kind} {'yes' if message.granted else 'no'} {term}"
        case raft.BarrierRequest():
            return f"BarrierRequest {message.barrier_id}"
        case raft.BarrierAnswer():
            return f"BarrierAnswer {message.barrier_id} position {message.position}"
        case _:
            return type(message).__name__


# --- Multi-Paxos ---------------------------------------------------------------------------------


def _ballot(ballot: int) -> str:
    """As round.node."""
    return f"{round_of(ballot)}.{owner_of(ballot)}"


def _paxos_label(message: paxos.PaxosMessage) -> str:
    ballot = f"ballot {_ballot(message.ballot)}"
    match message:
        case paxos.PreVote():
            return f"PreVote {ballot}"
        case paxos.PreVoted():
            return f"PreVoted {'yes' if message.granted else 'no'} {ballot}"
        case paxos.Prepare():
            return f"Prepare {ballot} from {message.first_position}"
        case paxos.Promise():
            return f"Promise {ballot}, {len(message.accepted)} accepted, chosen {message.commit_position}"
        case paxos.Rejected():
            return f"Rejected {_ballot(message.rejected_ballot)}, promised {_ballot(message.ballot)}"
        case paxos.Accept(entries=()):
            return f"heartbeat {ballot} round {message.round}"
        case paxos.Accept():
            return f"Accept {_positions(message.entries)} {ballot} chosen {message.commit_position}"
        case paxos.Accepted():
            return f"Accepted {message.first_position}..{message.last_position} {ballot}"
        case paxos.Missing():
            return f"Missing {message.first_position} {ballot}"
        case paxos.Chosen():
            return f"Chosen {message.commit_position} {ballot}"
        case paxos.BarrierRequest():
            return f"BarrierRequest {message.barrier_id}"
        case paxos.BarrierAnswer():
            return f"BarrierAnswer {message.barrier_id} position {message.position}"
        case _:
            return f"{type(message).__name__} {ballot}"


# --- ZAB -----------------------------------------------------------------------------------------


def _zab_label(message: zab.ZabMessage) -> str:
    """In capitals: the paper's words, and ZooKeeper's."""
    epoch = f"epoch {message.epoch}"
    match message:
        case zab.Notification():
            vote = message.vote
            state = "" if message.looking else ", follows it"
            return f"vote for {vote.node} at {vote.current_epoch}, {vote.generation}/{vote.position}{state}"
        case zab.FollowerInfo():
            return f"CEPOCH {message.epoch}"
        case zab.NewEpoch():
            return f"NEWEPOCH {message.epoch}{' established' if message.established else ''}"
        case zab.AckEpoch():
            return f"ACK-E {message.epoch} with {message.current_epoch}, {message.generation}/{message.position}"
        case zab.AckLeader():
            return f"ACK-LD {message.position} {epoch}"
        case zab.Ack():
            return f"ACK {message.position} {epoch}"
        case zab.Commit():
            return f"COMMIT {message.commit_position} {epoch}"
        case zab.UpToDate():
            return f"UPTODATE {message.commit_position} {epoch}"
        case zab.OutOfSync():
            return f"OutOfSync {message.rejected_position} {epoch}, back to {message.hint_position}"
        case zab.BarrierRequest():
            return f"BarrierRequest {message.barrier_id}"
        case zab.BarrierAnswer():
            return f"BarrierAnswer {message.barrier_id} position {message.position}"
        case zab.FromLeader():
            return _zab_stream_label(message, epoch)
        case _:
            return f"{type(message).__name__} {epoch}"


def _zab_stream_label(message: zab.FromLeader, epoch: str) -> str:
    match message:
        case zab.Truncate():
            return f"TRUNC behind {message.previous_generation}/{message.previous_position} {epoch}"
        case zab.Diff():
            return f"DIFF {_positions(message.entries)} {epoch}"
        case zab.NewLeader():
            return f"NEWLEADER {_positions(message.entries)} {epoch}"
        case zab.Propose():
            return f"PROPOSE {_positions(message.entries)} {epoch} commit {message.commit_position}"
        case zab.Ping():
            return f"ping {epoch} round {message.round}"
        case _:
            return f"{type(message).__name__} {epoch}"
