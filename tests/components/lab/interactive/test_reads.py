"""Tests the laboratory's reads under faults, and their checker."""

from __future__ import annotations

import pytest

from quorate.lab.interactive.actions import READ_LEVELS, InvalidLink, parse_actions
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.interactive.systems.reads import MAX_PENDING_READS
from quorate.lab.laboratory import Laboratory
from quorate.node.replication.read_consistency import ReadConsistencyGate
from quorate.services.api import ConsistencyLevel, ReadInfo, ReadOptions
from tests.support.lab_reader import Reader


def elect_second_leader(reader: Reader) -> None:
    """Let nodes 2 to 4 time out until one of them leads, while node 5 notices nothing."""
    for node in (2, 3, 4) * 3:
        if reader.leaders == {5}:
            reader.do(f"timeout:{node}")
            settle(reader)
    assert reader.leaders > {5}


def settle(reader: Reader) -> None:
    reader.play_until(lambda: not reader.view.can_step, stride=10)


@pytest.fixture(params=["raft", "multi-paxos", "zab"])
def reader(request: pytest.FixtureRequest) -> Reader:
    """Return a run with held timers, in which node 5 leads and all nodes have applied A at index 2."""
    reader = Reader(f"protocol={request.param}&actions=hold-timers,timeout:5,write")
    settle(reader)
    assert (reader.leaders, reader.committed("A")) == ({5}, reader.nodes)
    return reader


@pytest.mark.parametrize("node", [1, 2])
def test_node_answers_at_once_exactly_if_a_real_node_does(reader: Reader, node: int) -> None:
    reader.do("partition:1", "write", "step:30", "heal")
    applied_index = 3 if node in reader.committed("B") else 2
    for level in READ_LEVELS:
        answers: list[ReadInfo | None] = []
        gate = ReadConsistencyGate(lambda: 0, lambda _: None, lambda: 0)
        gate.read(ReadOptions(ConsistencyLevel[level.upper()], token=3), applied_index, answers.append)
        assert (reader.read(node, level)[0] != "waiting") == bool(answers)
    settle(reader)
    assert [read.value for read in reader.frame.reads] == ["B", "B", "A" if node == 1 else "B"]


def test_messages_of_a_read_are_labeled_and_may_be_duplicated(reader: Reader) -> None:
    reader.read(1, "strong")
    labels: list[str] = []
    while reader.view.can_step:
        for message in reader.frame.messages:
            if str(message.label) not in labels:
                labels.append(str(message.label))
                reader.do(f"duplicate:{message.id}")
        reader.do("step")
    assert labels == ["read index?", "still the leader?", "still the leader", "read index is 2"]
    assert [read.value for read in reader.frame.reads] == ["A"]


@pytest.mark.parametrize("label", ["read index?", "read index is"])
def test_read_times_out_after_a_lost_message(reader: Reader, label: str) -> None:
    reader.read(1, "strong")
    reader.play_until(lambda: reader.messages(label))
    reader.do(f"drop:{reader.messages(label)[0].id}", "release-timers")
    assert "did not respond in time" in str(reader.finish_read().status)
    assert "checks whether a read has waited" in str(reader.frame.sentence)


def test_deposed_leader_confirms_no_read(reader: Reader) -> None:
    reader.do("partition:1:5")
    elect_second_leader(reader)
    reader.do("write:4", "step:30")
    assert reader.read(5, "eventual") == ("stale", "A")
    reader.do("read:5:strong", "read:5:session", "read:1:strong", "step:20")
    assert [read.state for read in reader.frame.reads[1:]] == ["waiting"] * 3
    reader.do("timeout:5", "step:20")
    assert all("stepped down" in str(read.status) for read in reader.frame.reads[1:])


def test_confirmed_read_fails_if_its_entry_cannot_arrive(reader: Reader) -> None:
    reader.do("partition:1", "write", "step:30", "heal", "read:1:strong", "step")
    reader.do(*(f"drop:{each.id}" for each in reader.frame.messages if each.receiver == 1))
    settle(reader)
    assert str(reader.frame.reads[0].status) == "waits until the node has applied index 3"
    reader.do("partition:1", "release-timers")
    assert "lost its leader" in str(reader.finish_read().status)


def test_pending_reads_are_bounded_and_fail_in_a_crash(reader: Reader) -> None:
    reader.do(*["read:1:strong"] * (MAX_PENDING_READS + 1))
    assert len(reader.frame.reads) == MAX_PENDING_READS and "already waiting" in str(reader.frame.sentence)
    assert reader.read(1, "eventual") == ("answered", "A")
    reader.do("crash:1", "read:1:eventual", "restart:1")
    settle(reader)
    assert {read.state for read in reader.frame.reads} == {"failed"}


def test_token_covers_an_earlier_read(reader: Reader) -> None:
    reader.do("partition:5")
    elect_second_leader(reader)
    assert reader.read(5, "session") == ("answered", "A")
    reader.read(4, "eventual")  # This sees the new leader's no-op.
    assert reader.read(5, "session") == ("waiting", None)


def test_read_may_miss_a_concurrent_write(reader: Reader) -> None:
    reader.read(1, "strong")
    reader.play_until(lambda: reader.messages("read index is"))
    reader.do(f"delay:{reader.messages('read index is')[0].id}", "partition:1", "write")
    reader.play_until(lambda: reader.committed("B"))
    reader.do("heal")
    read = reader.finish_read()
    assert (read.state, read.value) == ("answered", "A")


@pytest.mark.parametrize(("level", "check"), [("strong", "linearizable read"), ("session", "session read")])
def test_checker_finds_a_read_that_misses_a_write_acknowledged_too_early(level: str, check: str) -> None:
    actions = f"hold-timers,timeout:1,step:40,partition:1,write,step:9,heal,read:2:{level},step:2"
    [frame] = Laboratory().view(f"nodes=3&off=synchronous-replication&actions={actions}").frames
    assert frame.violation is not None
    assert frame.violation.explanation is PROTOCOLS["raft"].explanations[check]


@pytest.mark.parametrize("other", PROTOCOLS)
def test_second_protocol_gets_the_read_or_refuses_it(other: str) -> None:
    first, second = Reader(f"compare={other}&actions=read:1:eventual").view.frames
    assert first.reads[0].value == ""
    assert bool(second.reads) == PROTOCOLS[other].serves_reads != ("has no read levels" in str(second.sentence))


@pytest.mark.parametrize("action", ["read", "read:1", "read:strong", "read:1:bounded", "read:4:strong"])
def test_malformed_read_is_refused(action: str) -> None:
    with pytest.raises(InvalidLink):
        parse_actions(action, 3)
