"""The stories with which the laboratory opens: scripted runs on three nodes, explained for a newcomer.

A story is a generator that drives a `Script`, and yields a `Narration` at each milestone. The link `story=raft&at=3`
names the third milestone. The page gets each story as one JSON file, so it can play it without Python.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from types import MappingProxyType
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from quorate.consensus.zab.messages import NewEpoch
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.link import check_choice, read_number, split_fields
from quorate.lab.textbook.single_decree_paxos.messages import Accept, Promise
from quorate.lab.textbook.two_phase_commit.messages import Decision, Vote
from quorate.player.frames import Frame
from quorate.player.text import Text


class Callout(msgspec.Struct, frozen=True):
    """A few words in the picture, which point to the node that a milestone is about."""

    node: int
    text: Text
    tone: Literal["plain", "good", "warn", "bad"] = "plain"


class Narration(msgspec.Struct, frozen=True):
    """The statements of a milestone. `tests/components/lab/test_stories.py` checks them against the run."""

    title: Text
    text: Text
    callout: Callout


class Milestone(msgspec.Struct, frozen=True):
    """A point at which a story waits for the reader."""

    narration: Narration
    frames: Sequence[Frame]
    """The previous milestone's state, followed by each step since then."""
    link: str
    """The run up to this point, for the full controls."""


def _raft(script: Script) -> Iterator[Narration]:
    script.do("timeout:1")
    script.settle()
    yield Narration(
        Text("Three computers, one shared record"),
        Text(
            "Raft keeps the same data on several computers, called nodes, even if one of them fails. These three begin"
            " by electing node 1 as their leader."
        ),
        Callout(1, Text("Elected"), "good"),
    )
    script.do("write:1:x=1,step")
    yield Narration(
        Text("A client writes x=1"),
        Text(
            "The leader adds the write to its log, a list of all changes, and sends it to the two followers. With only"
            " one copy, the write is not safe yet."
        ),
        Callout(1, Text("Write x=1")),
    )
    script.settle()
    yield Narration(
        Text("The write is committed"),
        Text(
            "As soon as a majority, two of the three nodes, has saved x=1, the leader declares it committed. From now "
            "on, no crash can undo it."
        ),
        Callout(1, Text("x=1 is committed"), "good"),
    )
    script.do("crash:1")
    yield Narration(
        Text("The leader crashes"),
        Text(
            "Node 1 stops, and without a leader no new write can be committed. But x=1 is safe on the other two nodes."
        ),
        Callout(1, Text("Down"), "bad"),
    )
    script.do("timeout:2")
    script.settle()
    yield Narration(
        Text("The others hold an election"),
        Text(
            "Node 2 notices the silence and asks for votes. Its own vote and that of node 3 are a majority, so it "
            "leads for a new period, term 2."
        ),
        Callout(2, Text("2 of 3 votes"), "good"),
    )
    script.do("restart:1,timeout:2")
    script.settle()
    yield Narration(
        Text("The old leader returns"),
        Text("Node 1 restarts with x=1 still on its disk. It hears of the newer term, and follows node 2."),
        Callout(1, Text("Follows node 2")),
    )
    yield from _raft_partition(script)


def _raft_partition(script: Script) -> Iterator[Narration]:
    script.do("partition:3,timeout:2")
    script.settle()
    yield Narration(
        Text("The network splits"),
        Text("Node 3 is still running, but the other nodes cannot reach it. This is called a partition."),
        Callout(3, Text("Cut off"), "bad"),
    )
    script.do("write:2:x=2")
    script.settle()
    yield Narration(
        Text("The majority carries on"),
        Text("A client writes x=2, and nodes 1 and 2 are enough to commit it. Node 3 knows nothing about it."),
        Callout(2, Text("x=2 is committed"), "good"),
    )
    script.do("read:3:eventual")
    yield Narration(
        Text("A stale read"),
        Text(
            "A client asks node 3 for an eventual read, which uses only that node's copy. The answer comes at once, "
            "but it is stale: x=1."
        ),
        Callout(3, Text("Read: x=1 (stale)"), "bad"),
    )
    script.do("read:3:strong")
    script.settle()
    yield Narration(
        Text("A strong read waits"),
        Text(
            "For a strong read, node 3 must first ask the leader what is committed. It cannot reach the leader, so it "
            "waits instead of returning the old value."
        ),
        Callout(3, Text("Read: waiting…"), "warn"),
    )
    script.do("heal,timeout:2")
    script.settle()
    script.do("read:3:strong")
    script.settle()
    yield Narration(
        Text("The network heals"),
        Text(
            "Node 3 catches up, and the client retries its strong read, which now returns x=2. Despite a crash and a "
            "partition, all nodes agree and no write was lost."
        ),
        Callout(3, Text("Read: x=2"), "good"),
    )


def _paxos(script: Script) -> Iterator[Narration]:
    script.do("partition:1,write:3:pizza,step:2")
    yield Narration(
        Text("One decision, without a leader"),
        Text(
            "With Paxos, computers called nodes agree on one value, such as what to have for lunch. Node 3 wants "
            "pizza, while a network fault cuts node 1 off."
        ),
        Callout(3, Text("Wants pizza")),
    )
    _run_until_sent(script, Promise)
    yield Narration(
        Text("Phase 1: collect promises"),
        Text(
            "Each attempt has a number, its ballot: 1.3 means round 1 of node 3. Node 2 promises to refuse all lower "
            "ballots."
        ),
        Callout(2, Text("Promises 1.3")),
    )
    _run_until_sent(script, Accept)
    yield Narration(
        Text("Phase 2: propose a value"),
        Text(
            "With its own promise, node 3 has two of three, a majority. Neither node had accepted a value before, so "
            "node 3 is free to propose pizza."
        ),
        Callout(3, Text("Proposes pizza")),
    )
    script.settle()
    yield Narration(
        Text("Pizza is chosen"),
        Text(
            "Nodes 2 and 3 accept pizza and save it. A value that a majority accepts in one ballot is chosen, or "
            "committed, forever."
        ),
        Callout(3, Text("Pizza is chosen"), "good"),
    )
    yield from _paxos_second_proposer(script)


def _paxos_second_proposer(script: Script) -> Iterator[Narration]:
    script.do("crash:3,heal")
    yield Narration(
        Text("The proposer crashes"),
        Text(
            "Node 3 stops, and its disk records only that it accepted pizza. Then the network heals, but node 1 has "
            "never heard of pizza."
        ),
        Callout(3, Text("Down"), "bad"),
    )
    script.do("write:1:sushi,step:2")
    yield Narration(
        Text("A rival wants sushi"),
        Text("Node 1 asks for promises for its own ballot, 1.1. Can it overturn the decision?"),
        Callout(1, Text("Wants sushi")),
    )
    script.settle()
    yield Narration(
        Text("A promise is kept"),
        Text("Node 2 refuses, because 1.1 is lower than the ballot 1.3 that it has promised. Node 1 has to try again."),
        Callout(2, Text("Refuses 1.1"), "bad"),
    )
    script.do("timeout:1")
    _run_until_sent(script, Promise)
    yield Narration(
        Text("A higher ballot reveals the past"),
        Text(
            "Node 1 retries with ballot 2.1. This time node 2 promises, and reports that it has already accepted pizza."
        ),
        Callout(2, Text("Reports pizza"), "warn"),
    )
    _run_until_sent(script, Accept)
    yield Narration(
        Text("The rival must adopt pizza"),
        Text(
            "This is the central rule of Paxos: a proposer must use the reported value with the highest ballot. Node 1"
            " gives up sushi, and proposes pizza."
        ),
        Callout(1, Text("Proposes pizza")),
    )
    script.settle()
    yield Narration(
        Text("The decision stands"),
        Text(
            "Nodes 1 and 2 choose pizza again. Any two majorities share a node, here node 2, so a chosen value is "
            "never forgotten."
        ),
        Callout(1, Text("Pizza is chosen"), "good"),
    )


def _zab(script: Script) -> Iterator[Narration]:
    script.do("timeout:3")
    script.settle()
    yield Narration(
        Text("One leader, one order"),
        Text(
            "ZAB, the protocol of ZooKeeper, makes computers called nodes apply the same writes in the same order. "
            "Node 3 is elected to lead for the first period, epoch 1."
        ),
        Callout(3, Text("Elected"), "good"),
    )
    script.do("write:3:x=1,step")
    yield Narration(
        Text("The leader broadcasts a write"),
        Text(
            "Node 3 adds x=1 to its log, and proposes it to both followers. The epoch and a counter, together called "
            "the zxid, fix its place in the order."
        ),
        Callout(3, Text("Write x=1")),
    )
    script.settle()
    yield Narration(
        Text("The write is committed"),
        Text(
            "Once two of the three nodes have saved x=1, the leader commits it, which makes it final. All three then "
            "apply it."
        ),
        Callout(3, Text("x=1 is committed"), "good"),
    )
    script.do("partition:2,write:3:x=2")
    script.settle()
    yield Narration(
        Text("A follower falls behind"),
        Text("A network fault cuts node 2 off. Nodes 1 and 3 are a majority, and commit x=2 without it."),
        Callout(2, Text("Misses x=2"), "warn"),
    )
    script.do("write:3:x=3,step,crash:3")
    script.settle(drop=lambda _: True)
    yield Narration(
        Text("The leader crashes during a write"),
        Text("Node 3 saves x=3 and crashes, and its messages are lost. Now each node has a different history."),
        Callout(3, Text("Only copy of x=3"), "bad"),
    )
    yield from _zab_recovery(script)


def _zab_recovery(script: Script) -> Iterator[Narration]:
    script.do("heal,timeout:2,timeout:1")
    _run_until_sent(script, NewEpoch)
    yield Narration(
        Text("Election: the newest history wins"),
        Text(
            "The network heals, and nodes 1 and 2 compare their histories. Node 1 has x=2, so node 2 changes its vote "
            "to node 1."
        ),
        Callout(1, Text("2 of 3 votes"), "good"),
    )
    script.settle(until=lambda: script.run.system.view(1).emphasis == "leader")
    yield Narration(
        Text("Discovery: a new epoch"),
        Text("Node 2 accepts epoch 2, and so promises to ignore the old leader. Node 1 does not take new writes yet."),
        Callout(2, Text("Accepts epoch 2")),
    )
    script.settle()
    yield Narration(
        Text("Synchronization comes first"),
        Text(
            "Node 1 sends node 2 the missing x=2. Only now that a majority shares its history is it ready for new "
            "writes."
        ),
        Callout(2, Text("Receives x=2"), "good"),
    )
    script.do("write:1:x=4")
    script.settle()
    script.do("restart:3")
    yield Narration(
        Text("The old leader returns"),
        Text(
            "Nodes 1 and 2 commit x=4, and node 3 restarts, unsure which of its writes are final. Its x=3 is a "
            "leftover of epoch 1 that was never committed."
        ),
        Callout(3, Text("Still has x=3"), "warn"),
    )
    script.do("timeout:3")
    script.settle()
    yield Narration(
        Text("One history again"),
        Text(
            "Node 3 discards x=3, which was never confirmed to a client, and copies x=4. All three nodes have applied "
            "the same writes in the same order."
        ),
        Callout(3, Text("Discards x=3"), "good"),
    )


def _two_phase_commit(script: Script) -> Iterator[Narration]:
    script.do("write:1:tea=5")
    yield Narration(
        Text("All or nothing"),
        Text(
            "An order must change both the warehouse (node 2) and Ann's $20 account (node 3), or neither. Node 1, the "
            "coordinator, asks both to prepare her order of tea for $5."
        ),
        Callout(1, Text("Tea for $5?")),
    )
    _run_until_sent(script, Vote, 2)
    yield Narration(
        Text("Phase 1: both vote"),
        Text(
            "Each participant saves its part, locks the data, and votes yes. A yes is a promise that it can finish, "
            "even after a crash."
        ),
        Callout(3, Text("Votes yes"), "good"),
    )
    script.settle()
    yield Narration(
        Text("Phase 2: the order is committed"),
        Text(
            "All votes are yes, so the coordinator saves the decision to commit and announces it. Both participants "
            "finish and unlock, and Ann has $15 left."
        ),
        Callout(3, Text("$15 left"), "good"),
    )
    script.do("write:1:cake=30")
    _run_until_sent(script, Vote, 2)
    yield Narration(
        Text("One participant says no"),
        Text("Ann orders a cake for $30. The warehouse votes yes, but her account cannot pay, and votes no."),
        Callout(3, Text("Votes no"), "bad"),
    )
    script.settle()
    yield Narration(
        Text("One no cancels everything"),
        Text(
            "Unlike in Raft, a majority is not enough. The coordinator aborts the order, the warehouse undoes its "
            "part, and Ann keeps her $15."
        ),
        Callout(1, Text("Aborted"), "bad"),
    )
    yield from _two_phase_commit_crash(script)


def _two_phase_commit_crash(script: Script) -> Iterator[Narration]:
    script.do("write:1:pie=8")
    _run_until_sent(script, Vote, 2)
    yield Narration(
        Text("A third order"),
        Text(
            "Ann orders a pie for $8. Both participants vote yes, and keep their data locked until they hear the "
            "decision."
        ),
        Callout(3, Text("Votes yes"), "good"),
    )
    _run_until_sent(script, Decision)
    script.do("crash:1")
    script.settle(drop=lambda _: True)
    yield Narration(
        Text("The coordinator crashes"),
        Text(
            "Node 1 saves the decision to commit, and crashes at the worst moment. Neither participant has received it."
        ),
        Callout(1, Text("Down"), "bad"),
    )
    script.do("timeout:2,timeout:3")
    script.settle()
    yield Narration(
        Text("Both participants are blocked"),
        Text(
            "They ask each other, but neither knows the decision, and a guess could be wrong. Their data stays locked,"
            " and no election replaces the coordinator."
        ),
        Callout(2, Text("Still locked"), "warn"),
    )
    script.do("restart:1")
    yield Narration(
        Text("The coordinator returns"),
        Text("Node 1 restarts, finds the decision on its disk, and announces it again."),
        Callout(1, Text("Commit the pie")),
    )
    script.settle()
    yield Narration(
        Text("Correct, but it had to wait"),
        Text(
            "Both participants commit, and Ann has $7 left. No order was left half done, but a single crash blocked "
            "both participants."
        ),
        Callout(3, Text("$7 left"), "good"),
    )


def _run_until_sent(script: Script, kind: type, count: int = 1) -> None:
    sent, start = script.run.sent, len(script.run.sent)
    script.settle(until=lambda: sum(isinstance(each.message, kind) for each in sent[start:]) >= count)


STORIES: Final = MappingProxyType({"raft": _raft, "paxos": _paxos, "zab": _zab, "two-phase-commit": _two_phase_commit})
"""Each story has the name of its protocol. `static/story.js` lists them too."""


@cache
def load_story(name: str) -> Sequence[Milestone]:
    """Run the story called `name`, which must be in `STORIES`."""
    script, milestones, start = Script(name, 3), [], 0
    for narration in STORIES[name](script):
        # The timers run at each milestone, so that the full controls can continue without changing the run.
        script.do("release-timers")
        outcome = script.outcome(narration.text)
        frames = [*map(_without_no_ops, outcome.frames[start:-1])]
        start = len(outcome.frames)
        milestones.append(Milestone(narration, frames, str(outcome.link_at(start - 1))))
        script.do("hold-timers")
    return milestones


def _without_no_ops(frame: Frame) -> Frame:
    """Leave only the clients' writes in the logs, because no story explains a new leader's empty entry."""
    nodes = [
        replace(node, state=replace(node.state, log=[each for each in node.state.log if each.label != "no-op"]))
        for node in frame.nodes
    ]
    return replace(frame, nodes=nodes)


def resolve_story(fields: Mapping[str, str]) -> Mapping[str, str]:
    """Replace the fields of a story's link with those of its run, and leave any other link unchanged.

    The run ends at the link's milestone, or at the last one if the link names none. Raises `InvalidLink`.
    """
    if "story" not in fields:
        return fields
    for field in fields:
        check_choice(Text("field"), field, ("story", "at"))
    check_choice(Text("story"), fields["story"], STORIES)
    milestones = load_story(fields["story"])
    return split_fields(milestones[read_number(fields, "at", len(milestones), 1, len(milestones)) - 1].link)
