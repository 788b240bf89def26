"""The exercise in which production Raft replicas vote and commit by the reader's rules."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, Event, Role, Status
from quorate.consensus.raft.leader import Leader
from quorate.consensus.raft.messages import RequestVote, RequestVoteResponse
from quorate.consensus.raft.replica import RaftReplica
from quorate.consensus.raft.state import RaftState
from quorate.lab.exercises.solution import BOOL, Instance, Solution
from quorate.lab.exercises.trial import Exercise, Trial, of_type
from quorate.lab.interactive.run import Envelope
from quorate.lab.interactive.systems.raft import RaftLog
from quorate.lab.interactive.systems.replicated_log import EXPLANATIONS
from quorate.player.text import Text
from quorate.simulation.invariants.common import GroupInvariants, NodeView
from quorate.simulation.invariants.raft import RaftInvariants
from quorate.simulation.runtime.violation import Violation


class Node(NamedTuple):
    """A voter or a candidate, as the reader's code sees it."""

    id: int
    term: int
    voted_for: int | None
    last_index: int
    last_term: int


class _Leader(Leader):
    def __init__(self, state: RaftState, rules: Instance) -> None:
        self._rules = rules
        super().__init__(state)

    def _advance_commit(self) -> None:
        state = self.state
        for index in range(state.log.last_index, state.commit_index, -1):
            copies = sum(match_index >= index for match_index in self._match_indexes.values())
            if self._rules.call(
                "can_commit", state.log.term_at(index), state.term, copies, len(state.voters), returns=BOOL
            ):
                self._commit(index)
                return


class _Replica(RaftReplica):
    def __init__(self, solution: Solution, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._rules = Instance(solution, "Rules", has_disk=False)
        self._rules.start()

    def _can_grant_vote(self, sender: int, message: RequestVote) -> bool:
        state, term = self._state, message.term
        if message.pre_vote and term <= state.term:
            return False  # The candidate must learn the current term first. Pre-votes are no part of the exercise.
        # A pre-vote asks what the voter would do after entering the candidate's term.
        vote = None if term > state.term else state.voted_for
        voter = Node(state.node_id, max(term, state.term), vote, state.log.last_index, state.log.last_term)
        candidate = Node(sender, term, sender, message.last_index, message.last_term)
        if not self._rules.call("can_vote", voter, candidate, returns=BOOL):
            return False
        # The replica cannot store such a vote, so it would never reach the checkers.
        if term < voter.term or vote not in (None, sender):
            reason = f"is already in term {voter.term}" if term < voter.term else f"has voted for node {vote}"
            raise Violation(
                "one vote per term", f"node {voter.id} {reason}, but voted for node {sender} in term {term}"
            )
        return True

    def _become_leader(self) -> None:
        self._role = _Leader(self._state, self._rules)


class _Invariants(RaftInvariants):
    """Reports a broken rule as a mistake, so that the run continues until the harm is visible.

    An entry of an earlier term may be committed if no node without it can be elected, for example because every node
    has it (Raft paper, section 5.4.2). The check "election restriction" decides that.

    In particular, the leader of term T may commit an entry of term T - 1 that a majority has acknowledged in term T.
    The first later leader without the entry would need a vote from that majority, so its log would have to end either
    in term T - 1, at or after the entry, or in a later term, whose leader had the entry. By log matching, both logs
    contain the entry. Figure 8 needs a term between the entry's and the leader's.
    """

    def __init__(self, group: GroupInvariants, trial: Trial) -> None:
        super().__init__(group)
        self._trial = trial

    def on_step(self, node: int, event: Event, effects: Effects, status: Callable[[], Status]) -> None:
        if self._trial.mistake is None:
            try:
                super().on_step(node, event, effects, status)
            except Violation as violation:
                self._trial.on_mistake(_spell_out_entries(violation))

    def _check_commit_before_noop(self, view: NodeView, leader_term: object, index: int) -> None:
        pass

    def _check_earlier_term_commit(self, view: NodeView, last: Entry) -> None:
        pass


class _Raft(RaftLog):
    def __init__(self, trial: Trial, solution: Solution) -> None:
        super().__init__(trial, build=partial(_Replica, solution))
        self.rule_checker = _Invariants(self.group_checker, trial)

    def check_step(self, node: int, event: Event, effects: Effects) -> None:
        try:
            super().check_step(node, event, effects)
        except Violation as violation:
            raise _spell_out_entries(violation) from violation


def _spell_out_entries(violation: Violation) -> Violation:
    """Replace the checkers' notation for an entry, which a student does not know."""
    return Violation(violation.check, re.sub(r"(\d+)/(\d+) #\w{8}", r"[index \1, term \2]", violation.text))


def _status(trial: Trial, node: int) -> Status:
    assert isinstance(trial.system, RaftLog)
    return trial.system.processes[node].status


def _elect(trial: Trial, nodes: Sequence[int]) -> bool:
    """Let the first of the nodes campaign among them, and return whether it has won."""
    trial.reboot(*(node for node in sorted(set(nodes)) if _status(trial, node).role is Role.LEADER))
    for _ in range(3):  # A candidate may first have to learn the current term.
        trial.do(f"timeout:{nodes[0]}")
        trial.settle(nodes, of_type(RequestVote, RequestVoteResponse))
        if _status(trial, nodes[0]).role is Role.LEADER:
            return True
    return False


def _is_pre_vote(envelope: Envelope) -> bool:
    return getattr(envelope.message, "pre_vote", False)


def _lose_minority(trial: Trial) -> None:
    """Leave a bare majority, whose members have different logs."""
    majority = trial.nodes[: len(trial.nodes) // 2 + 1]
    _elect(trial, majority)
    trial.settle(majority[:-1])
    trial.drop_all()
    for node in trial.nodes[len(majority) :]:
        trial.do(f"crash:{node}")


def _return_with_longer_log(campaigns: bool, trial: Trial) -> None:
    """Give node 1 a long log of an old term. It must not win an election, and must vote for a shorter, newer log."""
    _elect(trial, (1, 2))
    trial.settle((1, 2))
    trial.do("write:1,write:1")
    trial.drop_all()
    _elect(trial, (2, 3))
    trial.settle((2, 3))
    trial.do("crash:2")
    trial.drop_all()
    if campaigns:
        _elect(trial, (1, 3))
        trial.settle((1, 3))


def _miss_entry(trial: Trial) -> None:
    _elect(trial, (1, 2))
    trial.settle()
    trial.do("write:1")
    trial.settle((1, 2))
    trial.drop_all()
    _elect(trial, (3, 2))
    trial.settle((3, 2))


def _split_vote(first: int, second: int, trial: Trial) -> None:
    trial.do(f"timeout:{first},timeout:{second}")
    trial.settle((first, 2), _is_pre_vote)
    trial.settle((second, 2), _is_pre_vote)
    trial.settle((first, 2), of_type(RequestVote))
    trial.reboot(2)
    trial.settle()


def _delay_vote_request(trial: Trial) -> None:
    """Deliver a request of term 1 after one of term 2."""
    for _ in range(2):
        trial.do("timeout:1")
        trial.settle((1, 2), _is_pre_vote)
    for envelope in reversed([*trial.in_flight.values()]):
        trial.handle("deliver", envelope)


def _figure_8(trial: Trial) -> None:
    """Copy an entry of term 1 to all nodes but one in term 3. That node has an entry of term 2, and wins term 4."""
    _, *followers, rival = trial.nodes
    _elect(trial, (1, *followers))
    trial.settle((1, *followers))
    trial.settle((1, rival))
    trial.do("write:1")
    trial.drop_all()
    _elect(trial, (rival, *followers))
    trial.drop_all()
    _elect(trial, (1, *followers))
    trial.settle((1, *followers), lambda each: each.receiver == 1 or _status(trial, each.receiver).last_index < 2)
    trial.drop_all()
    _elect(trial, (rival, *followers))
    trial.settle((rival, *followers))


def _change_leaders(seed: int, trial: Trial) -> None:
    random = Random(seed)
    for _ in range(4):
        nodes = random.sample(trial.nodes, len(trial.nodes) // 2 + 1)
        if _elect(trial, nodes) and random.random() < 0.6:
            trial.settle(nodes)
            trial.do(f"write:{nodes[0]}")
        actions = ("drop", "duplicate", "write:{0}", "timeout:{0}", "crash:{0},restart:{0}")
        trial.play_randomly(random.getrandbits(32), random.randrange(12), actions)


def _schedules() -> Iterator[tuple[int, Callable[[Trial], None]]]:
    for size in range(3, 8):
        yield size, _lose_minority
    yield from ((3, partial(_return_with_longer_log, campaigns)) for campaigns in (True, False))
    yield from ((3, partial(_split_vote, *order)) for order in ((1, 3), (3, 1)))
    yield from ((3, script) for script in (_miss_entry, _delay_vote_request, _figure_8))
    yield 5, _figure_8  # Even more copies than a bare majority do not make an old entry safe.
    for seed in range(10):
        yield (3 if seed < 8 else 5), partial(_change_leaders, seed)


def _finish(trial: Trial) -> None:
    """Require that the running nodes elect a leader and commit a write, if they are a majority."""
    assert isinstance(trial.system, RaftLog)
    nodes = [node for node in trial.nodes if node not in trial.crashed]
    if len(nodes) <= len(trial.nodes) // 2:
        return
    trial.drop_all()
    running = f"{len(nodes)} of {len(trial.nodes)} nodes are running"
    leader = next((node for node in nodes if _elect(trial, [node, *nodes])), None)
    if leader is None:
        raise Violation("no leader", f"{running}, and each campaigned three times, but can_vote let none of them win")
    trial.settle(nodes)
    trial.do(f"write:{leader}:Z")
    trial.settle(nodes)
    if "Z" not in trial.system.acknowledged_by:
        raise Violation("no commit", f"{running} and have the leader's last entry, but can_commit returned False")


EXERCISE: Final = Exercise(
    "raft-rules",
    Text("Raft's rules for voting and committing"),
    _Raft,
    {
        **EXPLANATIONS,
        "durable quorum": Text("An entry was committed before a majority had it, so it can be lost."),
        "leader completeness": Text(
            "The new leader lacks a committed entry, and will overwrite it. Either a voter misjudged which log is more "
            "up to date, or a leader committed the entry while a node without it could still win an election."
        ),
        "one vote per term": Text(
            "A node may vote only once, and only in its current term. Otherwise, two candidates can win the same term."
        ),
        "election restriction": Text("A node without a committed entry could become the leader and overwrite it."),
        "no leader": Text("The rules refuse too many votes. Any majority must be able to elect one of its members."),
        "no commit": Text("The rules commit too little. A leader with a majority must be able to commit new entries."),
    },
    _schedules,
    _finish,
)
