"""Tests that a node sends no vote, acknowledgement or reply before the fdatasync of its record has returned.

SIGKILL cannot show this, because the kernel keeps the data that a killed process wrote. Instead, the system calls of
real nodes are traced with strace and verified by `durability_checker`. The test runs at normal disk speed, where nodes
sync inline, and with delayed syncs, where they sync in a thread.
"""

from __future__ import annotations

import re
import struct
import subprocess
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from quorate.common.runtime.framing import FrameEncoder
from quorate.consensus.api.records import Entry, Record, SaveEntry, SaveState
from quorate.consensus.api.replica import Message
from quorate.consensus.paxos import hard_state as paxos_state
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.raft.hard_state import encode_hard_state
from quorate.consensus.raft.messages import AppendEntriesResponse, RequestVote, RequestVoteResponse
from quorate.consensus.zab import hard_state as zab_state
from quorate.consensus.zab import messages as zab
from quorate.storage.wal.format import RECORDS_BLOCK, SEGMENT_HEADER_BYTES, BlockBuilder
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster
from tests.support.e2e.durability_checker import DurabilityReport, TrackedWrites, check_trace
from tests.support.e2e.durability_claims import REQUIRED_CLAIM_KINDS
from tests.support.e2e.strace import strace
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.programs import require_program

MARKER = re.compile(rb"marker-\d{6}")
WRITES_PER_CLIENT = 25
NO_DELAY, SLOW = (0, 0, 0), (30_000, 8_000, 8_000)
"""The delay added to every sync on each node, in microseconds."""


@pytest.fixture
def working_strace() -> None:
    require_program("strace")
    result = subprocess.run(["strace", "-f", "-o", "/dev/null", "true"], capture_output=True, text=True, check=False)
    if result.returncode:
        pytest.skip(f"strace cannot trace: {result.stderr.strip()}")


# --- real nodes -------------------------------------------------------------------------------


def write_on_all(cluster: Cluster, zxids: dict[bytes, int]) -> None:
    """Pipeline writes and reads through every running node, and record the zxid of each marker in `zxids`."""
    clients = [cluster.client([node]) for node in cluster.nodes if node.is_running()]
    clients[0].ensure_path("/traced")
    for client in clients:
        client.sync("/")
    sets: list[tuple[bytes, Any]] = []
    for _ in range(WRITES_PER_CLIENT):
        for client in clients:
            marker = b"marker-%06d" % (len(zxids) + len(sets))
            sets.append((marker, client.set_async("/traced", marker + b"x" * 500)))
            client.get_async("/traced")
        if len(sets) % 7 < 3:
            # Sometimes wait for a write, so that not every sync covers a large batch.
            sets[-1][1].get(scaled(60))
    for marker, result in sets:
        zxids[marker] = result.get(scaled(60)).mzxid
    for client in clients:
        client.stop()


@pytest.mark.processes
@pytest.mark.usefixtures("working_strace")
@pytest.mark.parametrize(
    ("protocol", "slow_syncs_us"),
    [
        ("raft", NO_DELAY),
        ("zab", SLOW),
        ("paxos", SLOW),
    ],
    ids=["raft-disks-as-they-are", "zab-slow-disks", "paxos-slow-disks"],
)
def test_node_sends_nothing_before_it_is_durable(
    make_cluster: MakeCluster, tmp_path: Path, protocol: str, slow_syncs_us: tuple[int, int, int]
) -> None:
    """One slow disk is slower than the others, so that a quorum has entries that this node does not have yet."""
    traces = [tmp_path / f"trace-{node}" for node in range(3)]
    cluster = make_cluster(
        settings=SMALL_STORAGE,
        wrapper=lambda node: strace(str(traces[node]), slow_syncs_us=slow_syncs_us[node]),
        protocol=protocol,
    ).start()
    zxids: dict[bytes, int] = {}
    write_on_all(cluster, zxids)
    cluster.leader().kill()
    cluster.leader()
    write_on_all(cluster, zxids)
    cluster.close()

    checked: Counter[str] = Counter()
    threaded_sync_lines = 0
    for node, trace in zip(cluster.nodes, traces, strict=True):
        lines = trace.read_text().splitlines()
        threaded_sync_lines += sum(
            "fdatasync" in line and ("resumed" in line or "unfinished" in line) for line in lines
        )
        report = check_node_trace(cluster, node.node, lines, zxids)
        assert report.violations == [], f"node {node.node}, see {trace}"
        checked += report.checked
        # Verify the checker: it must report violations for the same trace without its syncs.
        unsynced = [line for line in lines if "fdatasync" not in line]
        assert len(check_node_trace(cluster, node.node, unsynced, zxids).violations) > len(zxids) // 4
        late = check_node_trace(cluster, node.node, with_late_syncs(lines, node.config.listen["zookeeper"].port), zxids)
        assert late.violations, "the checker must also detect syncs that return slightly too late"
    print(f"{dict(checked)}, {threaded_sync_lines} lines of syncs in a thread")
    assert bool(threaded_sync_lines) >= any(slow_syncs_us), "slow disks must be synced in a thread"
    for kind in (*REQUIRED_CLAIM_KINDS[protocol], "replies", "blocks"):
        assert checked[kind] > 0, f"the trace shows no {kind}"
    assert checked["replies"] >= len(zxids) and checked["acknowledgements"] > 50


def check_node_trace(cluster: Cluster, node: int, lines: Sequence[str], zxids: dict[bytes, int]) -> DurabilityReport:
    config = cluster.nodes[node].config
    peer_ports = {address.port: peer for peer, address in config.members.items() if peer != node}
    return check_trace(lines, node, config.listen["zookeeper"].port, peer_ports, TrackedWrites(MARKER, zxids))


def with_late_syncs(lines: Sequence[str], zookeeper_port: int) -> list[str]:
    """Return a copy of the trace in which every sync returns only after the next reply to a client."""
    changed: list[str] = []
    delayed: list[str] = []
    for line in lines:
        if "fdatasync" in line and "unfinished" not in line:
            delayed.append(line)
            continue
        changed.append(line)
        if f"<TCP:[127.0.0.1:{zookeeper_port}->" in line and "unfinished" not in line:
            changed += delayed
            delayed = []
    return changed + delayed


# --- synthetic traces that test the checker -------------------------------------------------------------

SEGMENT_PATH = "/data/log/0000000000000001.segment"
CLIENT, TO_NODE_2 = "TCP:[127.0.0.1:2181->127.0.0.1:50001]", "TCP:[127.0.0.1:50002->127.0.0.1:3182]"


class FakeTrace:
    """Builds a synthetic trace in strace's format."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._end = SEGMENT_HEADER_BYTES
        self._frames = FrameEncoder()
        self.send(CLIENT, b"\0\0\0\1c")
        self.send(TO_NODE_2, b"\0\0\0\1h")

    def send(self, target: str, data: bytes) -> None:
        self.lines.append(f'7 write(9<{target}>, "{hex_escape(data)}", {len(data)}) = {len(data)}')

    def message(self, message: Message) -> None:
        self.send(TO_NODE_2, bytes(self._frames.encode([(1, message)])))

    def reply(self, zxid: int) -> None:
        self.send(CLIENT, struct.pack(">iiqi", 16, 1, zxid, 0))

    def write(self, *records: Record, group: int = 1) -> None:
        builder = BlockBuilder()
        builder.add(group, records)
        block = builder.finish(RECORDS_BLOCK, 1, self._end, 0)
        self.lines.append(
            f'7 pwrite64(5<{hex_escape(SEGMENT_PATH.encode())}>, "{hex_escape(block)}", {len(block)}, {self._end}) = '
            f"{len(block)}"
        )
        self._end += len(block)

    def sync(self, result: str = "0", thread: int = 7) -> None:
        self.lines.append(f"{thread} fdatasync(5<{hex_escape(SEGMENT_PATH.encode())}>) = {result}")

    def begin_sync(self, thread: int = 8) -> None:
        self.lines.append(f"{thread} fdatasync(6<{hex_escape(SEGMENT_PATH.encode())}> <unfinished ...>")

    def end_sync(self, thread: int = 8) -> None:
        self.lines.append(f"{thread} <... fdatasync resumed>) = 0")

    def violations(self) -> list[str]:
        writes = TrackedWrites(MARKER, {b"marker-000001": 101, b"marker-000002": 102})
        return check_trace(self.lines, 1, 2181, {3182: 2}, writes).violations


def hex_escape(data: bytes) -> str:
    return "".join(f"\\x{byte:02x}" for byte in data)


def entry(index: int) -> SaveEntry:
    return SaveEntry(Entry(index, 1, b"..marker-%06d.." % index))


VOTE_RECORD = SaveState(encode_hard_state(1, 2))


@pytest.fixture
def trace() -> FakeTrace:
    return FakeTrace()


@pytest.mark.parametrize("synced", [True, False])
def test_vote_requires_sync(trace: FakeTrace, synced: bool) -> None:
    trace.write(VOTE_RECORD)
    if synced:
        trace.sync()
    trace.message(RequestVoteResponse(1, True, False))
    assert bool(trace.violations()) is not synced


def test_vote_must_match_durable_vote(trace: FakeTrace) -> None:
    trace.write(SaveState(encode_hard_state(1, 0)))
    trace.sync()
    trace.message(RequestVoteResponse(1, True, False))
    assert "vote for 0" in trace.violations()[0]


def test_durable_state_is_tracked_per_group(trace: FakeTrace) -> None:
    trace.write(VOTE_RECORD, entry(1))
    trace.write(SaveState(encode_hard_state(7, 1)), group=0)
    trace.sync()
    trace.message(AppendEntriesResponse(1, 1, 1))
    assert trace.violations() == []
    trace.write(entry(2), group=0)
    trace.sync()
    trace.message(AppendEntriesResponse(1, 1, 2))
    trace.message(RequestVoteResponse(7, True, False))
    assert len(trace.violations()) == 3, "the entry, the term and the vote are durable only in another group"


def test_vote_request_requires_durable_self_vote(trace: FakeTrace) -> None:
    trace.write(SaveState(encode_hard_state(1, None)))
    trace.sync()
    trace.message(RequestVote(1, 0, 0, False))
    assert "its own vote is not durable" in trace.violations()[0]


def test_raft_pre_vote_requires_no_sync(trace: FakeTrace) -> None:
    trace.message(RequestVote(1, 0, 0, True))
    trace.message(RequestVoteResponse(1, True, True))
    assert trace.violations() == []


ACCEPTED_EPOCH = SaveState(zab_state.encode_hard_state(zab_state.HardState(3, 2, 1)))
CURRENT_EPOCH = SaveState(zab_state.encode_hard_state(zab_state.HardState(3, 2, 3)))
PROMISE = SaveState(paxos_state.encode_hard_state(3_000_000_002, 0, {}))
ZAB_AND_PAXOS_CASES = [
    ("ZAB: accepted", (ACCEPTED_EPOCH,), zab.AckEpoch(3, 1, 1, 1)),
    ("ZAB: accepted, any other message", (ACCEPTED_EPOCH,), zab.Ping(3, 1, 1, 1, 1)),
    ("ZAB: history", (ACCEPTED_EPOCH, entry(1), CURRENT_EPOCH), zab.AckLeader(3, 1, 1)),
    ("ZAB: entry", (CURRENT_EPOCH, entry(1)), zab.Ack(3, 1, 1)),
    ("Paxos: promise", (PROMISE,), paxos.Promise(3_000_000_002, 0, 1, 0, True)),
    ("Paxos: own ballot", (PROMISE,), paxos.Prepare(3_000_000_002, 1)),
    ("Paxos: entry after a gap", (PROMISE, entry(1), entry(3)), paxos.Accepted(3_000_000_002, 1, 3, 3)),
]


@pytest.mark.parametrize(
    ("records", "message"), [case[1:] for case in ZAB_AND_PAXOS_CASES], ids=[case[0] for case in ZAB_AND_PAXOS_CASES]
)
def test_zab_and_paxos_messages_require_sync(records: tuple[Record, ...], message: Message) -> None:
    """The message depends on the last record."""
    for synced in (True, False):
        trace = FakeTrace()
        trace.write(*records[:-1])
        trace.sync()
        trace.write(records[-1])
        if synced:
            trace.sync()
        trace.message(message)
        assert bool(trace.violations()) is not synced


def test_new_epoch_requires_promise_to_self(trace: FakeTrace) -> None:
    trace.write(ACCEPTED_EPOCH)
    trace.write(PROMISE, group=0)
    trace.sync()
    trace.message(zab.NewEpoch(3, False))
    assert "durably promised to 2" in trace.violations()[0], "the sender is node 1"


def test_paxos_pre_vote_requires_no_sync(trace: FakeTrace) -> None:
    trace.message(paxos.PreVote(3_000_000_002, 0))
    trace.message(paxos.PreVoteResponse(3_000_000_002, True))
    assert trace.violations() == []


@pytest.mark.parametrize("synced", [True, False])
def test_acknowledgement_and_reply_require_durable_entry(trace: FakeTrace, synced: bool) -> None:
    trace.write(VOTE_RECORD, entry(1))
    trace.sync()
    trace.write(entry(2))
    if synced:
        trace.sync()
    trace.message(AppendEntriesResponse(1, 1, 2))
    trace.reply(102)
    assert len(trace.violations()) == (0 if synced else 2)


def test_reply_with_earlier_zxid_is_allowed_before_later_write_is_durable(trace: FakeTrace) -> None:
    trace.write(VOTE_RECORD, entry(1))
    trace.sync()
    trace.write(entry(2))
    trace.message(AppendEntriesResponse(1, 1, 1))
    trace.reply(101)
    assert trace.violations() == []


def test_failed_sync_makes_nothing_durable(trace: FakeTrace) -> None:
    trace.write(VOTE_RECORD, entry(1))
    trace.sync("-1 EIO (Input/output error)")
    trace.message(AppendEntriesResponse(1, 1, 1))
    assert trace.violations()


def test_sync_covers_only_writes_before_it_began(trace: FakeTrace) -> None:
    trace.write(VOTE_RECORD, entry(1))
    trace.begin_sync()
    trace.write(entry(2))
    trace.message(RequestVote(2, 0, 0, True))
    trace.end_sync()
    trace.message(AppendEntriesResponse(1, 1, 1))
    assert trace.violations() == []
    trace.message(AppendEntriesResponse(1, 1, 2))
    assert len(trace.violations()) == 1


def test_unfinished_sync_makes_nothing_durable(trace: FakeTrace) -> None:
    trace.write(VOTE_RECORD, entry(1))
    trace.begin_sync()
    trace.message(AppendEntriesResponse(1, 1, 1))
    trace.end_sync()
    assert trace.violations()
