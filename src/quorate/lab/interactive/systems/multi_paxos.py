"""Multi-Paxos in the laboratory: its labels and sentences, and quorums that do not intersect."""

from __future__ import annotations

from functools import partial
from typing import Final

from quorate.consensus import paxos
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import FlexibleQuorum, ThresholdQuorum
from quorate.consensus.api.replica import Message
from quorate.consensus.paxos.ballots import owner_of, round_of
from quorate.consensus.paxos.messages import (
    Accept,
    Accepted,
    Chosen,
    Missing,
    PaxosMessage,
    Prepare,
    PreVote,
    PreVoteResponse,
    Promise,
    Rejected,
)
from quorate.consensus.paxos.replica import PaxosReplica
from quorate.lab.interactive.run import LabProtocol, Rule
from quorate.lab.interactive.systems.replica_step import ReplicaStep, describe_pre_vote, label_entries
from quorate.lab.interactive.systems.replicated_log import (
    EXPLANATIONS,
    FAULT_MODEL,
    HarmInvariants,
    ReplicaFactory,
    ReplicatedLog,
)
from quorate.player.frames import MessageKind
from quorate.player.text import Text
from quorate.simulation.invariants.paxos_common import PaxosGroupInvariants
from quorate.simulation.invariants.registry import CLOCK_SLACK_S

INTERSECTING_QUORUMS: Final = Rule(
    "intersecting-quorums", Text("Every write quorum shares a node with every election quorum"), "quorums"
)


class UncheckedQuorum(FlexibleQuorum):
    """A flexible quorum rule that does not refuse sizes whose quorums can be disjoint."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "phase_1", ThresholdQuorum(self.members, self.phase_1_size))
        object.__setattr__(self, "phase_2", ThresholdQuorum(self.members, self.phase_2_size))


def disjoint_quorums(configuration: Configuration) -> FlexibleQuorum:
    """Return a rule under which a majority elects a leader, and the remaining nodes are enough to commit."""
    voters = tuple(configuration.voters)
    majority = len(voters) // 2 + 1
    return UncheckedQuorum(voters, majority, len(voters) - majority)


class PaxosHarmInvariants(HarmInvariants, PaxosGroupInvariants):
    """The checks for visible harm, on a log that may have holes."""


class MultiPaxosLog(ReplicatedLog):
    """A log that Multi-Paxos replicates."""

    protocol = paxos.PROTOCOL

    def unsafe_replica_factory(self) -> ReplicaFactory:
        return partial(PaxosReplica, quorum_of=disjoint_quorums)

    def create_harm_checker(self) -> PaxosHarmInvariants:
        return PaxosHarmInvariants(self.run.nodes, CLOCK_SLACK_S, disjoint_quorums)

    def describe_term(self, term: int) -> Text:
        return Text("ballot {ballot}", ballot=_label_ballot(term))

    def describe_message(self, message: Message) -> tuple[Text | str, MessageKind]:
        match message:
            case Accept(entries=[]):
                return Text("heartbeat"), "heartbeat"
            case Accept():
                return f"Accept {label_entries(message.entries)}", "request"
            case Accepted():
                return f"Accepted {message.last_index}", "response"
            case Chosen():
                return f"Chosen {message.commit_index}", "request"
            case Missing():
                return f"Missing {message.first_index}", "rejection"
            case PreVote() | Prepare():
                return f"{type(message).__name__} {_label_ballot(message.ballot)}", "request"
            case PreVoteResponse():
                return describe_pre_vote(message.granted)
            case Promise():
                values = f" {label_entries([each.entry for each in message.accepted])}" if message.accepted else ""
                return f"Promise {_label_ballot(message.ballot)}{values}", "response"
        assert isinstance(message, Rejected), message
        return f"Rejected {_label_ballot(message.rejected_ballot)}", "rejection"

    def explain_message(self, step: ReplicaStep, sender: int, message: Message) -> Text | None:
        node, term = step.node, step.term
        match message:
            case PreVote() | Prepare():
                return _explain_campaign(step, sender)
            case PreVoteResponse() if step.sent(Prepare):
                return Text(
                    "A quorum would support node {node}, so it starts phase 1 with {term}, for all open slots at once.",
                    node=node,
                    term=term,
                )
            case PreVoteResponse() if not message.granted or message.ballot > step.after.term:
                return step.explain_vote_count(sender, message.granted, is_pre_vote=True)
            case Rejected() if message.rejected_ballot == step.before.term:
                return step.explain_vote_count(sender, is_granted=False, is_pre_vote=False)
            case PaxosMessage() if message.ballot != step.after.term:
                return step.explain_stale_sender(sender) if step.sent(Rejected) else None
            case Promise():
                return _explain_promise(step, sender, message)
            case Accept():
                return _explain_accept(step, message) or step.explain_leader_message(sender)
            case Chosen():
                return step.explain_leader_message(sender)
            case Accepted() if (
                message.first_index > step.after.match_indexes.get(sender, message.first_index)
                and step.after.commit_index == step.before.commit_index
            ):
                return Text(
                    "Node {node} notes that node {sender} has accepted slot {index} out of order.",
                    node=node,
                    sender=sender,
                    index=message.last_index,
                )
            case Accepted():
                return step.explain_acknowledgement(sender)
            case Missing():
                return step.explain_repair(sender)
        return None


def _label_ballot(ballot: int) -> str:
    return f"{round_of(ballot)}.{owner_of(ballot)}"


def _explain_campaign(step: ReplicaStep, sender: int) -> Text:
    match step.sent(PaxosMessage):
        case None:
            return step.explain_ignored_candidate(sender)
        case PreVoteResponse(granted=True):
            return step.explain_granted_pre_vote(sender)
        case Promise():
            return Text(
                "Node {node} promises node {sender} to reject everything below {term}, and reports any values that it"
                " has accepted.",
                node=step.node,
                sender=sender,
                term=step.term,
            )
    return step.explain_stale_sender(sender)


def _explain_promise(step: ReplicaStep, sender: int, promise: Promise) -> Text | None:
    if not step.is_elected:
        if not promise.complete and step.after.protocol_state["state"] == "candidate":
            return Text(
                "Node {node} receives a part of the promise of node {sender}, and waits for the rest.",
                node=step.node,
                sender=sender,
            )
        return step.explain_vote_count(sender, is_granted=True, is_pre_vote=False)
    if step.after.last_index > step.after.commit_index + 1:
        return Text(
            "A quorum has promised {term}, so node {node} leads, and first proposes again the values that may have "
            "been chosen.",
            node=step.node,
            term=step.term,
        )
    return Text(
        "A quorum has promised {term} and no slot is open, so node {node} leads and proposes a no-op.",
        node=step.node,
        term=step.term,
    )


def _explain_accept(step: ReplicaStep, accept: Accept) -> Text | None:
    missing = step.sent(Missing)
    if not accept.entries:
        return None if missing is None else step.explain_mismatch(missing.first_index)
    entries = label_entries(accept.entries)
    if missing is not None:
        return Text(
            "Node {node} accepts {entries} out of order, and reports that it lacks slot {index}.",
            node=step.node,
            entries=entries,
            index=missing.first_index,
        )
    return Text(
        "Node {node} accepts {entries} in {term}, because it has promised no higher ballot.",
        node=step.node,
        entries=entries,
        term=step.term,
    )


MULTI_PAXOS: Final = LabProtocol(
    "multi-paxos", "Multi-Paxos", FAULT_MODEL, MultiPaxosLog, (INTERSECTING_QUORUMS,), EXPLANATIONS, serves_reads=True
)
