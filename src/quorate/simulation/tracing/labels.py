"""Decodes traffic on the simulated network into short labels for traces and diagrams.

Labels are computed only if a run is traced, and never affect it. Data that cannot be decoded, or that starts in the
middle of a frame, is labeled with its length.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from struct import Struct
from types import MappingProxyType
from typing import TypeAlias

import msgspec

from quorate.common.runtime.framing import HEADER_BYTES
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.paxos.ballots import owner_of, round_of
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from quorate.net.http2 import frames
from quorate.net.wire.zookeeper.protocol import NOTIFICATION_XID, PING_XID, REPLY_HEADER, REQUEST_HEADER, Op
from quorate.node.replication.messages import Forward, NodeHeartbeat, ReplicaEnvelope, frame_decoder
from quorate.services.membership.directory import FIRST_CREATED_GROUP

Address: TypeAlias = tuple[str, int]
_LENGTH = Struct(">I")
_HTTP2_FRAME_NAMES = MappingProxyType(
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
_OP_NAMES = MappingProxyType({int(op): op.name.lower().replace("_", " ") for op in Op})


class TrafficLabeler:
    """Decodes simulated network traffic into short labels for traces. It is installed as `Network.describe`."""

    def __init__(self, peer_port: int, describe_client: Mapping[int, Callable[[bytes, bool], str]]) -> None:
        self._decode = frame_decoder(PROTOCOLS.values()).decode
        self._peer_port = peer_port
        self._describe_client = describe_client
        """For each client port, a function that returns a label, given the data and whether the client sent it."""

    def __call__(self, source: Address, target: Address, data: bytes) -> str:
        if self._peer_port in (source[1], target[1]):
            return ", ".join(self._peer_labels(data))
        for port, describe in self._describe_client.items():
            if port in (source[1], target[1]):
                return describe(data, target[1] == port)
        return f"{len(data)} bytes"

    def _peer_labels(self, data: bytes) -> Iterator[str]:
        for body in split_frames(data):
            if not body:
                yield "heartbeat (connection)"
                continue
            try:
                yield from (self._label(*item) for item in self._decode(body))
            except msgspec.MsgspecError:
                yield _tagged_label(body)

    def _label(self, group_id: int, message: Message) -> str:
        """Label a peer message, and name its group unless the run has only one service's and the cluster group."""
        if isinstance(message, ReplicaEnvelope):
            [(_, message)] = self._decode(msgspec.msgpack.encode([(group_id, msgspec.Raw(message.content))]))
        is_ambiguous = len(self._describe_client) > 1 or group_id >= FIRST_CREATED_GROUP
        return message_label(message) + (f" (group {group_id})" if is_ambiguous else "")


def split_frames(data: bytes) -> Iterator[bytes]:
    """Yield the body of each length-prefixed frame in `data`."""
    start = 0
    while start + HEADER_BYTES <= len(data):
        (length,) = _LENGTH.unpack_from(data, start)
        yield data[start + HEADER_BYTES : start + HEADER_BYTES + length]
        start += HEADER_BYTES + length


def _tagged_label(body: bytes) -> str:
    """Label a handshake or snapshot transfer message, which is a map with a "type" tag."""
    try:
        value = msgspec.msgpack.decode(body)
    except msgspec.MsgspecError:
        return f"{len(body)} bytes"
    return str(value["type"]) if isinstance(value, dict) and "type" in value else f"{len(body)} bytes"


def describe_zookeeper(data: bytes, from_client: bool) -> str:
    """Label ZooKeeper requests with their operation and path, and replies with their zxid and error."""
    labels = []
    for body in split_frames(data):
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
    text = _OP_NAMES.get(op, f"operation {op}")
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
        return "ping reply"
    if xid == NOTIFICATION_XID:
        return "watch event"
    if xid == 0:
        return "session"
    return f"reply #{xid} zxid {zxid}" + (f" error {error}" if error else "")


def describe_http(data: bytes, from_client: bool) -> str:
    """Return a short trace label: the request line, or the status and the start of the body."""
    head, _, body = data.partition(b"\r\n\r\n")
    line = head.partition(b"\r\n")[0].replace(b"HTTP/1.1", b"").strip()
    return (line + b" " + body[:60]).decode("ascii", "replace").replace("\n", " ").strip()


def describe_http2(data: bytes) -> str:
    """Label HTTP/2 frames with their type and stream, and DATA frames also with their length.

    Headers are not decoded, because their compression depends on earlier frames.
    """
    data = data.removeprefix(frames.PREFACE)
    labels = []
    start = 0
    while start + frames.FRAME_HEADER_BYTES <= len(data):
        length_and_kind, _, stream_id = frames.FRAME_HEADER.unpack_from(data, start)
        length, kind = length_and_kind >> 8, length_and_kind & 0xFF
        name = _HTTP2_FRAME_NAMES.get(kind, f"frame {kind}")
        stream = f" #{stream_id}" if stream_id else ""
        labels.append(f"{name}{stream} {length} bytes" if kind == frames.DATA else f"{name}{stream}")
        start += frames.FRAME_HEADER_BYTES + length
    return ", ".join(labels) or f"{len(data)} bytes"


def message_label(message: Message) -> str:
    """Return the label for a message between nodes."""
    match message:
        case raft.RaftMessage():
            return _raft_label(message)
        case paxos.PaxosMessage():
            return _paxos_label(message)
        case zab.ZabMessage():
            return _zab_label(message)
        case NodeHeartbeat():
            return "heartbeat (node)"
        case Forward():
            return f"Forward {len(message.batch.commands)} commands"
        case _:
            return type(message).__name__


def term_label(protocol_name: str, term: int) -> str:
    """Format a term with the protocol's own word for it. A void Paxos entry has no ballot, and is labeled "void"."""
    match protocol_name.partition(":")[0]:
        case "raft":
            return f"term {term}"
        case "zab":
            return f"epoch {term}"
        case "paxos":
            return f"ballot {_format_ballot(term)}" if term else "void"
        case _:
            return f"term {term}"


def _index_range(entries: Sequence[Entry]) -> str:
    first, last = entries[0].index, entries[-1].index
    return f"{first}" if first == last else f"{first}..{last}"


# --- Raft ----------------------------------------------------------------------------------------


def _raft_label(message: raft.RaftMessage) -> str:
    term = f"term {message.term}"
    match message:
        case raft.AppendEntries(entries=()):
            return f"heartbeat {term} round {message.round}"
        case raft.AppendEntries():
            return f"Append {_index_range(message.entries)} {term} commit {message.commit_index}"
        case raft.AppendEntriesResponse():
            return f"Appended {message.match_index} {term}"
        case raft.AppendEntriesRejection():
            return f"AppendRejected {message.rejected_index} {term}"
        case raft.Commit():
            return f"Commit {message.commit_index} {term}"
        case raft.RequestVote():
            kind = "RequestPreVote" if message.pre_vote else "RequestVote"
            return f"{kind} {term} last {message.last_index}/{message.last_term}"
        case raft.RequestVoteResponse():
            kind = "PreVote" if message.pre_vote else "Vote"
            return f"{kind} {'yes' if message.granted else 'no'} {term}"
        case raft.ReadIndexRequest():
            return f"ReadIndexRequest {message.read_id}"
        case raft.ReadIndexResponse():
            return f"ReadIndexResponse {message.read_id} index {message.index}"
        case _:
            return type(message).__name__


# --- Multi-Paxos ---------------------------------------------------------------------------------


def _format_ballot(ballot: int) -> str:
    """Format a ballot as round.node."""
    return f"{round_of(ballot)}.{owner_of(ballot)}"


def _paxos_label(message: paxos.PaxosMessage) -> str:
    ballot = f"ballot {_format_ballot(message.ballot)}"
    match message:
        case paxos.PreVote():
            return f"PreVote {ballot}"
        case paxos.PreVoteResponse():
            return f"PreVoted {'yes' if message.granted else 'no'} {ballot}"
        case paxos.Prepare():
            return f"Prepare {ballot} from {message.first_index}"
        case paxos.Promise():
            return f"Promise {ballot}, {len(message.accepted)} accepted, chosen {message.commit_index}"
        case paxos.Rejected():
            return f"Rejected {_format_ballot(message.rejected_ballot)}, promised {_format_ballot(message.ballot)}"
        case paxos.Accept(entries=()):
            return f"heartbeat {ballot} round {message.round}"
        case paxos.Accept():
            return f"Accept {_index_range(message.entries)} {ballot} chosen {message.commit_index}"
        case paxos.Accepted():
            return f"Accepted {message.first_index}..{message.last_index} {ballot}"
        case paxos.Missing():
            return f"Missing {message.first_index} {ballot}"
        case paxos.Chosen():
            return f"Chosen {message.commit_index} {ballot}"
        case paxos.ReadIndexRequest():
            return f"ReadIndexRequest {message.read_id}"
        case paxos.ReadIndexResponse():
            return f"ReadIndexResponse {message.read_id} index {message.index}"
        case _:
            return f"{type(message).__name__} {ballot}"


# --- ZAB -----------------------------------------------------------------------------------------


def _zab_label(message: zab.ZabMessage) -> str:
    """Label a ZAB message. Uppercase names are those of the ZAB paper and of ZooKeeper."""
    epoch = f"epoch {message.epoch}"
    match message:
        case zab.Notification():
            vote = message.vote
            state = "" if message.looking else ", following"
            return f"vote for {vote.node} at {vote.current_epoch}, {vote.term}/{vote.index}{state}"
        case zab.FollowerInfo():
            return f"CEPOCH {message.epoch}"
        case zab.NewEpoch():
            return f"NEWEPOCH {message.epoch}{' established' if message.established else ''}"
        case zab.AckEpoch():
            return f"ACK-E {message.epoch} with {message.current_epoch}, {message.term}/{message.index}"
        case zab.AckLeader():
            return f"ACK-LD {message.index} {epoch}"
        case zab.Ack():
            return f"ACK {message.index} {epoch}"
        case zab.Commit():
            return f"COMMIT {message.commit_index} {epoch}"
        case zab.UpToDate():
            return f"UPTODATE {message.commit_index} {epoch}"
        case zab.OutOfSync():
            return f"OutOfSync {message.rejected_index} {epoch}, back to {message.hint_index}"
        case zab.ReadIndexRequest():
            return f"ReadIndexRequest {message.read_id}"
        case zab.ReadIndexResponse():
            return f"ReadIndexResponse {message.read_id} index {message.index}"
        case zab.LeaderMessage():
            return _zab_stream_label(message, epoch)
        case _:
            return f"{type(message).__name__} {epoch}"


def _zab_stream_label(message: zab.LeaderMessage, epoch: str) -> str:
    match message:
        case zab.Truncate():
            return f"TRUNC after {message.previous_term}/{message.previous_index} {epoch}"
        case zab.Diff():
            return f"DIFF {_index_range(message.entries)} {epoch}"
        case zab.NewLeader():
            return f"NEWLEADER {_index_range(message.entries)} {epoch}"
        case zab.Propose():
            return f"PROPOSE {_index_range(message.entries)} {epoch} commit {message.commit_index}"
        case zab.Ping():
            return f"ping {epoch} round {message.round}"
        case _:
            return f"{type(message).__name__} {epoch}"
