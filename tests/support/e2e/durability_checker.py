"""Checks a node's system call trace for messages that were sent before the state they reveal was durable.

The trace shows the blocks written to the WAL, the return of the syncs that made them durable, and the frames sent to
peers and clients. A frame counts as sent when the call that contains its first byte is entered. At that moment, the
following must be durable:

- For a message to a peer, everything that it claims (see `durability_claims`).
- For a reply to a client, this node's entry for every write that the reply reveals, either as its own result or through
  the later state of the tree that the zxid in its header identifies.
"""

from __future__ import annotations

import re
import struct
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from quorate.consensus.api.records import CompactedThrough, SaveEntry, SaveState, TruncateFrom
from quorate.consensus.registry import PROTOCOLS
from quorate.node.replication.messages import frame_decoder
from quorate.storage.wal.format import SEGMENT_HEADER_BYTES, Block, WalRecord, decode_block, decode_records
from tests.support.e2e.durability_claims import DurableState, durability_claims
from tests.support.e2e.strace import Call, parse

SEGMENT = re.compile(r".*/log/(\d{16})\.segment")
SOCKET = re.compile(r"TCP:\[127\.0\.0\.1:(\d+)->127\.0\.0\.1:(\d+)\]")
SEND_CALLS = {"write", "writev", "sendto", "sendmsg"}
SNAPSHOT_HELLO = b"\xa7purpose\xa8snapshot"


@dataclass(slots=True)
class TrackedDurableState(DurableState):
    """Durable state that also records the log index of each tracked write."""

    marker_indexes: dict[bytes, int] = field(default_factory=dict)
    """Maps the marker of a write to the index of its entry."""

    def apply(self, record: WalRecord, marker: re.Pattern[bytes]) -> None:
        if isinstance(record, SaveState):
            self.state = record.data
        elif isinstance(record, SaveEntry):
            entry = record.entry
            self.entries[entry.index] = entry.term
            for match in marker.findall(entry.payload):
                self.marker_indexes[match] = entry.index
        elif isinstance(record, TruncateFrom):
            self.entries = {index: term for index, term in self.entries.items() if index < record.index}
        elif isinstance(record, CompactedThrough):
            self.compacted = max(self.compacted, record.index)


@dataclass(frozen=True, slots=True)
class TrackedWrites:
    """The writes to track: a pattern that matches the markers in their data, and the zxid of each marker."""

    marker: re.Pattern[bytes]
    zxids: Mapping[bytes, int]


@dataclass(slots=True)
class DurabilityReport:
    """The violations found in a trace, and counts of the items that were checked."""

    violations: list[str] = field(default_factory=list)
    checked: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class _Frame:
    """A frame that the node sent, with the trace line of its first byte."""

    line: int
    body: bytes
    to_node: int | None
    """None if the frame was sent to a client."""


def check_trace(
    lines: Iterable[str], node: int, zookeeper_port: int, peer_ports: Mapping[int, int], writes: TrackedWrites
) -> DurabilityReport:
    """Check the trace of one node's whole lifetime, which must start with an empty data directory.

    `peer_ports` maps the other nodes' ports to their ids. Raises ValueError if the trace cannot be parsed.
    """
    calls = list(parse(lines))
    report = DurabilityReport()
    checker = _TraceChecker(node, writes, report)
    events: list[tuple[int, int, Call | _Frame]] = []
    for call in calls:
        if SEGMENT.fullmatch(call.target):
            # Events are sorted by line number. The second field distinguishes entry (0) from return (1).
            events += [(call.entered, 0, call), (call.returned, 1, call)]
    events += [(frame.line, 0, frame) for frame in _extract_frames(calls, zookeeper_port, peer_ports)]
    for _, moment, event in sorted(events, key=lambda item: item[:2]):
        if isinstance(event, _Frame):
            checker.on_frame_sent(event)
        elif moment == 0:
            checker.on_call_entered(event)
        else:
            checker.on_call_returned(event)
    return report


class _TraceChecker:
    """Tracks one node's durable state and checks each frame against it at the time of sending."""

    def __init__(self, node: int, writes: TrackedWrites, report: DurabilityReport) -> None:
        self._node = node
        self._writes = writes
        self._report = report
        self._durable: defaultdict[int, TrackedDurableState] = defaultdict(TrackedDurableState)
        """State by group. Groups share only the WAL."""
        self._images: dict[str, bytearray] = {}
        self._ends: dict[str, int] = {}
        self._unsynced: dict[str, list[tuple[int, WalRecord]]] = {}
        self._covered: dict[int, tuple[str, int]] = {}
        """Maps the entry line of each sync in progress to its file and the number of records that it covers."""

    def on_call_entered(self, call: Call) -> None:
        if call.name in ("fdatasync", "fsync"):
            self._covered[call.entered] = call.target, len(self._unsynced.get(call.target, ()))

    def on_call_returned(self, call: Call) -> None:
        if call.name in ("fdatasync", "fsync"):
            _, count = self._covered.pop(call.entered)
            if call.result == 0:
                self._on_synced(call, count)
        elif call.result is not None and call.result > 0:
            assert call.name == "pwrite64" and call.offset is not None, (
                f"the WAL is written with unsupported call {call.name}"
            )
            self._on_written(call.target, call.offset, call.data[: call.result])

    def _on_synced(self, call: Call, count: int) -> None:
        unsynced = self._unsynced.get(call.target, [])
        for group, record in unsynced[:count]:
            self._durable[group].apply(record, self._writes.marker)
        del unsynced[:count]
        for line, (file, covered) in self._covered.items():
            if file == call.target:
                # Two syncs of one file overlap. The other sync no longer covers the records that this one made durable.
                self._covered[line] = file, max(0, covered - count)

    def _on_written(self, path: str, offset: int, data: bytes) -> None:
        image = self._images.setdefault(path, bytearray())
        if len(image) < offset + len(data):
            image.extend(bytes(offset + len(data) - len(image)))
        image[offset : offset + len(data)] = data
        match = SEGMENT.fullmatch(path)
        assert match is not None
        block_offset = self._ends.get(path, SEGMENT_HEADER_BYTES)
        while isinstance(block := decode_block(bytes(image), int(match[1]), block_offset), Block):
            self._unsynced.setdefault(path, []).extend((group, record) for _, group, record in decode_records(block))
            self._report.checked["blocks"] += 1
            block_offset = block.end
        self._ends[path] = block_offset

    def on_frame_sent(self, frame: _Frame) -> None:
        if frame.to_node is None:
            self._on_reply_sent(frame)
            return
        for group, message in frame_decoder(PROTOCOLS.values()).decode(frame.body):
            for claim in durability_claims(message, self._node, frame.to_node, self._durable[group]):
                self._check(frame.line, message, claim.satisfied, claim.actual)
                if claim.kind:
                    self._report.checked[claim.kind] += 1
            self._report.checked[f"messages {type(message).__name__}"] += 1

    def _on_reply_sent(self, frame: _Frame) -> None:
        _, zxid, _ = struct.unpack_from(">iqi", frame.body)
        visible = [marker for marker, write_zxid in self._writes.zxids.items() if write_zxid <= zxid]
        if not visible:
            return
        self._report.checked["replies"] += 1
        missing = [marker for marker in visible if not self._is_durable(marker)]
        self._check(frame.line, f"a reply with zxid {zxid:#x}", not missing, f"writes {missing[:5]} are not durable")

    def _is_durable(self, marker: bytes) -> bool:
        return any(
            marker in durable.marker_indexes and durable.has_entries_through(durable.marker_indexes[marker])
            for durable in self._durable.values()
        )

    def _check(self, line: int, subject: object, satisfied: bool, actual: str) -> None:
        if not satisfied:
            self._report.violations.append(f"line {line}: {subject} was sent, but {actual}")


def _extract_frames(calls: Iterable[Call], zookeeper_port: int, peer_ports: Mapping[int, int]) -> list[_Frame]:
    """Return all frames sent to clients and peers, except the first of each connection, which is the handshake."""
    streams: dict[str, _Stream] = {}
    for call in sorted(calls, key=lambda call: call.entered):
        ends = SOCKET.fullmatch(call.target)
        if ends is None or not call.result or call.result < 0:
            continue
        local, remote = int(ends[1]), int(ends[2])
        if local == zookeeper_port or remote in peer_ports:
            if call.name not in SEND_CALLS:
                raise ValueError(f"bytes are sent with unsupported call {call.name}")
            stream = streams.setdefault(call.target, _Stream(peer_ports.get(remote)))
            stream.feed(call.entered, call.data[: call.result])
    return [frame for stream in streams.values() for frame in stream.frames()]


class _Stream:
    """The bytes sent on one connection, and the trace line at which each chunk was sent."""

    def __init__(self, to_node: int | None) -> None:
        self._to_node = to_node
        self._data = bytearray()
        self._chunks: list[tuple[int, int]] = []
        """(offset, line) pairs in ascending order."""

    def feed(self, line: int, data: bytes) -> None:
        self._chunks.append((len(self._data), line))
        self._data += data

    def frames(self) -> list[_Frame]:
        frames: list[_Frame] = []
        frame_offset = 0
        bodies: list[tuple[int, bytes]] = []
        while frame_offset + 4 <= len(self._data):
            length = int.from_bytes(self._data[frame_offset : frame_offset + 4], "big")
            body = bytes(self._data[frame_offset + 4 : frame_offset + 4 + length])
            if len(body) < length:
                break
            bodies.append((frame_offset, body))
            frame_offset += 4 + length
        if bodies and self._to_node is not None and SNAPSHOT_HELLO in bodies[0][1]:
            return []
        for offset, body in bodies[1:]:
            line = max(line for start, line in self._chunks if start <= offset)
            if body:
                frames.append(_Frame(line, body, self._to_node))
        return frames
