"""Checks what each milestone of a story says against a replay of its link."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

import pytest

from quorate.lab.interactive.actions import parse_actions
from quorate.lab.interactive.link import parse_link, split_fields
from quorate.lab.interactive.session import Session
from quorate.lab.interactive.systems.replicated_log import ReplicatedLog
from quorate.lab.interactive.systems.two_phase_commit import ACCOUNT, TwoPhaseCommit
from quorate.lab.stories import STORIES, Milestone, load_story
from quorate.lab.textbook.two_phase_commit.table import IntegerTable
from quorate.player.text import to_json


class State:
    """The run at a milestone, replayed from the link of the full controls."""

    def __init__(self, milestone: Milestone) -> None:
        link = parse_link(split_fields(milestone.link))
        session, first_message = Session(link.settings), 0
        self.run = session.runs[0]
        for action in link.actions:
            session.apply(action)
            if action.name == "hold-timers":
                first_message = len(self.run.sent)
        self.messages = self.run.sent[first_message:]
        """The messages since the previous milestone."""
        self.frame = self.run.frame()
        self.nodes = {node.id: node.state for node in self.frame.nodes}
        self.down = self.run.crashed
        self.cut_off = {node.id for node in self.frame.nodes if node.side}
        self.leaders = {node: str(state.term) for node, state in self.nodes.items() if str(state.role) == "leader"}
        self.locked = {node for node, state in self.nodes.items() if "locked" in str(state.detail)}
        self.reads = [(read.node, read.level, read.state, read.value) for read in self.frame.reads]

    def holders(self, value: str, *states: str) -> set[int]:
        logs = {node: state.log for node, state in self.nodes.items()}
        return {node for node, log in logs.items() for each in log if each.label == value and each.state in states}

    def saved(self, value: str) -> set[int]:
        return self.holders(value, "durable", "committed")

    def committed(self, value: str) -> set[int]:
        return self.holders(value, "committed")

    def sent(self, node: int, label: str) -> set[int]:
        """Return the nodes to which `node` has sent a message with this label."""
        return {each.receiver for each in self.messages if each.sender == node and str(each.label) == label}

    def voters(self, node: int) -> set[int]:
        return {*self.nodes[node].tallies[0].granted}

    @property
    def log(self) -> ReplicatedLog:
        assert isinstance(self.run.system, ReplicatedLog)
        return self.run.system

    def all_applied(self, *values: str) -> bool:
        return all(process.applied_values == [*values] for process in self.log.processes.values())

    def table(self, node: int) -> Mapping[str, int]:
        assert isinstance(self.run.system, TwoPhaseCommit)
        table = self.run.system.recover(node).resource
        assert isinstance(table, IntegerTable)
        return table.values


ALL = {1, 2, 3}
CHECKS: Mapping[str, list[Mapping[str, Callable[[State], object]]]] = {
    "raft": [
        {
            "several computers": lambda s: len(s.nodes) == 3,
            "electing node 1": lambda s: s.leaders == {1: "term 1"},
            "1: Elected": lambda s: len(s.voters(1)) >= 2,
        },
        {
            "sends it to the two followers": lambda s: s.sent(1, "Append [2: x=1]") == {2, 3},
            "only one copy": lambda s: len(s.saved("x=1")) == 1 and not s.committed("x=1"),
            "1: Write x=1": lambda s: s.saved("x=1") == {1},
        },
        {
            "has saved x=1": lambda s: len(s.saved("x=1")) >= 2,
            "no crash can undo it": lambda s: s.committed("x=1") == ALL,
            "1: x=1 is committed": lambda s: s.log.acknowledged_by == {"x=1": 1},
        },
        {
            "Node 1 stops, and without a leader": lambda s: not s.leaders,
            "x=1 is safe on the other two": lambda s: s.saved("x=1") >= {2, 3},
            "1: Down": lambda s: s.down == {1},
        },
        {
            "Node 2 notices the silence and asks for votes": lambda s: s.sent(2, "RequestVote, term 2"),
            "that of node 3": lambda s: s.sent(3, "vote granted") == {2},
            "term 2": lambda s: s.leaders == {2: "term 2"},
            "2: 2 of 3 votes": lambda s: s.voters(2) == {2, 3},
        },
        {
            "Node 1 restarts with x=1": lambda s: not s.down and 1 in s.saved("x=1"),
            "the newer term": lambda s: s.log.processes[1].status.term == 2,
            "1: Follows node 2": lambda s: s.log.processes[1].status.leader == 2,
        },
        {
            "Node 3 is still running": lambda s: not s.down,
            "partition": lambda s: s.run.are_partitioned(2, 3),
            "3: Cut off": lambda s: s.cut_off == {3},
        },
        {
            "x=2, and nodes 1 and 2": lambda s: s.committed("x=2") == {1, 2},
            "Node 3 knows nothing": lambda s: s.nodes[3].log[-1].index < s.nodes[2].log[-1].index,
            "2: x=2 is committed": lambda s: s.log.acknowledged_by["x=2"] == 2,
        },
        {
            "only that node's copy": lambda s: not s.messages,
            "stale: x=1": lambda s: s.log.processes[3].value == "x=1" != s.log.processes[2].value,
            "3: Read: x=1 (stale)": lambda s: s.reads == [(3, "eventual", "stale", "x=1")],
        },
        {
            "node 3 must first ask the leader": lambda s: s.sent(3, "read index?") == {2},
            "cannot reach the leader": lambda s: s.cut_off == {3} and not s.run.in_flight,
            "3: Read: waiting": lambda s: s.reads[-1] == (3, "strong", "waiting", None),
        },
        {
            "Node 3 catches up": lambda s: not s.cut_off and 3 in s.committed("x=2"),
            "no write was lost": lambda s: s.all_applied("x=1", "x=2"),
            "3: Read: x=2": lambda s: s.reads[-1] == (3, "strong", "answered", "x=2"),
        },
    ],
    "paxos": [
        {
            "With Paxos": lambda s: s.run.protocol.name == "paxos",
            "cuts node 1 off": lambda s: s.cut_off == {1},
            "3: Wants pizza": lambda s: str(s.nodes[3].role) == "proposer",
        },
        {
            "1.3 means round 1 of node 3": lambda s: str(s.nodes[3].detail) == "phase 1 of 1.3",
            "Node 2 promises": lambda s: s.sent(2, "Promise 1.3") == {3},
            "2: Promises 1.3": lambda s: str(s.nodes[2].term) == "promised 1.3",
        },
        {
            "node 3 has two of three": lambda s: (
                [str(each.term) for each in s.nodes.values()].count("promised 1.3") == 2
            ),
            "Neither node had accepted": lambda s: not s.nodes[2].log and not s.saved("pizza"),
            "3: Proposes pizza": lambda s: s.sent(3, "Accept 1.3 pizza"),
        },
        {
            "Nodes 2 and 3 accept pizza": lambda s: s.saved("pizza") == {2, 3},
            "in one ballot": lambda s: s.nodes[2].log[0].term == s.nodes[3].log[0].term,
            "3: Pizza is chosen": lambda s: 3 in s.committed("pizza"),
        },
        {
            "only that it accepted pizza": lambda s: s.holders("pizza", "durable") == {3},
            "the network heals": lambda s: not s.cut_off,
            "never heard of pizza": lambda s: not s.nodes[1].log,
            "3: Down": lambda s: s.down == {3},
        },
        {
            "its own ballot, 1.1": lambda s: s.sent(1, "Prepare 1.1"),
            "overturn the decision": lambda s: s.committed("pizza"),
            "1: Wants sushi": lambda s: str(s.nodes[1].role) == "proposer",
        },
        {
            "1.3 that it has promised": lambda s: str(s.nodes[2].term) == "promised 1.3",
            "Node 1 has to try again": lambda s: str(s.nodes[1].detail) == "backing off",
            "2: Refuses 1.1": lambda s: s.sent(2, "Rejected 1.1") == {1},
        },
        {
            "Node 1 retries with ballot 2.1": lambda s: s.sent(1, "Prepare 2.1"),
            "node 2 promises": lambda s: str(s.nodes[2].term) == "promised 2.1",
            "2: Reports pizza": lambda s: s.sent(2, "Promise 2.1 (1.3 pizza)") == {1},
        },
        {
            "must use the reported value": lambda s: s.nodes[1].log[0].label == s.nodes[2].log[0].label,
            "gives up sushi": lambda s: not any("sushi" in str(each.label) for each in s.run.sent),
            "1: Proposes pizza": lambda s: s.sent(1, "Accept 2.1 pizza"),
        },
        {
            "Nodes 1 and 2 choose pizza": lambda s: s.committed("pizza") == {1, 2},
            "here node 2": lambda s: s.sent(2, "Accepted 2.1 pizza"),
            "1: Pizza is chosen": lambda s: str(s.nodes[1].detail) == "pizza is chosen",
        },
    ],
    "zab": [
        {
            "ZAB": lambda s: s.run.protocol.name == "zab",
            "epoch 1": lambda s: s.leaders == {3: "epoch 1"},
            "3: Elected": lambda s: s.log.leader() == 3,
        },
        {
            "both followers": lambda s: {each.receiver for each in s.messages} == {1, 2},
            "The epoch and a counter": lambda s: s.sent(3, "PROPOSE (1, 2) x=1"),
            "3: Write x=1": lambda s: s.saved("x=1") == {3},
        },
        {
            "have saved x=1": lambda s: len(s.saved("x=1")) >= 2,
            "All three then apply it": lambda s: s.all_applied("x=1"),
            "3: x=1 is committed": lambda s: s.log.acknowledged_by == {"x=1": 3},
        },
        {
            "cuts node 2 off": lambda s: s.cut_off == {2},
            "Nodes 1 and 3 are a majority, and commit x=2": lambda s: s.committed("x=2") == {1, 3},
            "2: Misses x=2": lambda s: 2 not in s.saved("x=2"),
        },
        {
            "crashes, and its messages are lost": lambda s: s.down == {3} and s.messages and not s.run.in_flight,
            "a different history": lambda s: len({len(each.log) for each in s.nodes.values()}) == 3,
            "3: Only copy of x=3": lambda s: s.saved("x=3") == {3},
        },
        {
            "The network heals": lambda s: not s.cut_off,
            "Node 1 has x=2": lambda s: s.saved("x=2") - s.down == {1},
            "node 2 changes its vote to node 1": lambda s: s.sent(2, "vote for 2") and s.sent(2, "vote for 1"),
            "1: 2 of 3 votes": lambda s: s.sent(1, "NEWEPOCH 2") == {2},
        },
        {
            "promises to ignore the old leader": lambda s: s.sent(2, "ACK-E, zxid (1, 2)") == {1},
            "Node 1 does not take new writes": lambda s: 1 in s.leaders and s.log.leader() is None,
            "2: Accepts epoch 2": lambda s: str(s.nodes[2].term) == "epoch 2",
        },
        {
            "Node 1 sends node 2 the missing x=2": lambda s: s.nodes[1].log == s.nodes[2].log,
            "ready for new writes": lambda s: s.log.leader() == 1,
            "2: Receives x=2": lambda s: 2 in s.saved("x=2"),
        },
        {
            "Nodes 1 and 2 commit x=4": lambda s: s.committed("x=4") == {1, 2},
            "node 3 restarts, unsure": lambda s: not s.down and s.holders("x=1", "durable") == {3},
            "epoch 1 that was never committed": lambda s: s.nodes[3].log[-1].term == "1" and not s.committed("x=3"),
            "3: Still has x=3": lambda s: s.saved("x=3") == {3},
        },
        {
            "never confirmed to a client": lambda s: "x=3" not in s.log.acknowledged_by,
            "the same writes in the same order": lambda s: s.all_applied("x=1", "x=2", "x=4"),
            "3: Discards x=3": lambda s: not s.saved("x=3"),
        },
    ],
    "two-phase-commit": [
        {
            "$20 account (node 3)": lambda s: s.table(3)[ACCOUNT] == 20,
            "Node 1, the coordinator": lambda s: str(s.nodes[1].role) == "coordinator",
            "1: Tea for $5": lambda s: s.sent(1, "Prepare tea=5") == {2, 3},
        },
        {
            "locks the data": lambda s: s.locked == {2, 3},
            "even after a crash": lambda s: s.saved("tea=5") == {2, 3},
            "3: Votes yes": lambda s: s.sent(2, "Yes tea=5") and s.sent(3, "Yes tea=5"),
        },
        {
            "announces it": lambda s: s.sent(1, "Commit tea=5") == {2, 3},
            "unlock, and Ann has $15": lambda s: not s.locked and s.table(3)[ACCOUNT] == 15,
            "3: $15 left": lambda s: s.committed("tea=5") == ALL,
        },
        {
            "cake for $30": lambda s: s.sent(1, "Prepare cake=30"),
            "The warehouse votes yes": lambda s: s.sent(2, "Yes cake=30"),
            "3: Votes no": lambda s: s.sent(3, "No cake=30"),
        },
        {
            "a majority is not enough": lambda s: not s.committed("cake=30"),
            "undoes its part": lambda s: not s.locked and len(s.table(2)) == 1,
            "keeps her $15": lambda s: s.table(3)[ACCOUNT] == 15,
            "1: Aborted": lambda s: s.sent(1, "Abort cake=30"),
        },
        {
            "pie for $8": lambda s: s.sent(1, "Prepare pie=8"),
            "keep their data locked": lambda s: s.locked == {2, 3},
            "3: Votes yes": lambda s: s.sent(2, "Yes pie=8") and s.sent(3, "Yes pie=8"),
        },
        {
            "Node 1 saves the decision to commit": lambda s: s.committed("pie=8") == {1},
            "Neither participant has received it": lambda s: s.locked == {2, 3} and not s.run.in_flight,
            "1: Down": lambda s: s.down == {1},
        },
        {
            "They ask each other": lambda s: 3 in s.sent(2, "Inquiry pie=8") and 2 in s.sent(3, "Inquiry pie=8"),
            "no election": lambda s: str(s.nodes[2].role) == str(s.nodes[3].role) == "participant",
            "2: Still locked": lambda s: s.locked == {2, 3} and not s.run.in_flight,
        },
        {
            "Node 1 restarts, finds the decision": lambda s: not s.down and s.committed("pie=8") == {1},
            "1: Commit the pie": lambda s: s.sent(1, "Commit pie=8") == {2, 3},
        },
        {
            "Ann has $7": lambda s: s.table(3)[ACCOUNT] == 7,
            "No order was left half done": lambda s: s.table(2).keys() == s.table(3).keys() - {ACCOUNT},
            "3: $7 left": lambda s: s.committed("pie=8") == ALL and not s.locked,
        },
    ],
}
"""For each milestone, quotations and their conditions. A callout is quoted with its node, as in `1: Down`."""


@pytest.mark.parametrize("name", STORIES)
def test_every_sentence_and_callout_has_a_check_that_holds(name: str) -> None:
    assert len(CHECKS[name]) == len(load_story(name)), "each milestone needs checks"
    for milestone, checks in zip(load_story(name), CHECKS[name], strict=True):
        state, narration = State(milestone), milestone.narration
        sentences = re.split(r"(?<=[.?]) ", str(narration.text))
        assert len(sentences) <= 2 and state.run.violation is None
        statements = [*sentences, f"{narration.callout.node}: {narration.callout.text}"]
        for statement in statements:
            assert any(quote in statement for quote in checks), f"no check for: {statement}"
        for quote, holds in checks.items():
            assert any(quote in statement for statement in statements), f"the story no longer says: {quote}"
            assert holds(state), f"not true at “{narration.title}”: {quote}"
        shown = milestone.frames[-1]
        assert (shown.time_ms, to_json(shown.messages)) == (state.frame.time_ms, to_json(state.frame.messages))


@pytest.mark.parametrize("name", ["raft", "zab"])
def test_crash_of_the_leader_causes_an_election_after_any_milestone(name: str) -> None:
    for milestone in load_story(name):
        state = State(milestone)
        faults = [*(f"restart:{node}" for node in state.down), *(f"crash:{node}" for node in state.leaders)]
        for action in parse_actions(",".join([*faults, "heal,step:100"]), 3):
            state.run.apply(action)
        assert state.log.leader() not in (None, *state.leaders), str(milestone.narration.title)
