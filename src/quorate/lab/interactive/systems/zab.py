"""ZAB in the laboratory: its labels and sentences, and a follower that skips a part of synchronization.

Messages have their names from the paper, and a zxid is shown as (epoch, index).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from quorate.consensus import zab
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, Role, Status
from quorate.consensus.zab import messages
from quorate.consensus.zab.follower import Follower
from quorate.consensus.zab.replica import ZabReplica
from quorate.lab.interactive.run import LabProtocol, Rule
from quorate.lab.interactive.systems.replica_step import ReplicaStep, label_entries, label_entry
from quorate.lab.interactive.systems.replicated_log import (
    EXPLANATIONS,
    FAULT_MODEL,
    ReplicaFactory,
    ReplicatedLog,
)
from quorate.player.frames import MessageKind
from quorate.player.text import Text

DISCARD_LEFTOVERS: Final = Rule(
    "discard-leftovers", Text("Discard proposals that the new leader's history lacks"), "zab"
)


class LabZabReplica(ZabReplica):
    """A ZAB replica that waits for a whole election timeout when the run begins, as Raft and Multi-Paxos do.

    A real one waits for at most a quarter of it. In a comparison, that head start would look like a faster protocol.
    """

    def _initial_role(self) -> Follower:
        is_restart = self._state.now_ms > 0
        return super()._initial_role() if is_restart else Follower(self._state, self._read_nonce)


class UnsafeFollower(Follower):
    """A follower that responds to TRUNC by moving its leftover entries into the new epoch."""

    def _truncate(self, index: int) -> None:
        state = self.state
        leftovers = state.log.between(index + 1, state.log.last_index)
        super()._truncate(index)
        if state.log.last_index == index:
            state.append_all([Entry(entry.index, state.accepted_epoch, entry.payload) for entry in leftovers])


class UnsafeZabReplica(LabZabReplica):
    """A ZAB replica that keeps its leftover entries whenever it follows a leader."""

    def _follow_established(self, sender: int) -> Follower | None:
        if (follower := super()._follow_established(sender)) is not None:
            follower.__class__ = UnsafeFollower
        return follower


class ZabLog(ReplicatedLog):
    """A log that ZAB replicates."""

    protocol = replace(zab.PROTOCOL, build=LabZabReplica)

    def unsafe_replica_factory(self) -> ReplicaFactory:
        return UnsafeZabReplica

    def describe_term(self, term: int) -> Text:
        return Text("epoch {epoch}", epoch=term)

    def describe_role(self, status: Status) -> Text:
        match status.protocol_state["state"]:
            case "looking":
                return Text("looking")
            case "discovering":
                return Text("discovering")
            case "joining":
                return Text("joining")
            case "synchronising":
                return Text("syncing")
        return super().describe_role(status)

    def describe_message(self, message: Message) -> tuple[Text | str, MessageKind]:
        match message:
            case messages.Ping():
                return Text("heartbeat"), "heartbeat"
            case messages.Ack():
                return "ACK-LD" if isinstance(message, messages.AckLeader) else f"ACK {message.index}", "response"
            case messages.Propose(entries=[entry, *_]):
                return f"PROPOSE ({entry.term}, {entry.index}) {label_entry(entry)}", "request"
            case messages.Commit() | messages.UpToDate():
                return f"{type(message).__name__.upper()} {message.commit_index}", "request"
            case messages.Notification():
                return Text("vote for {node}", node=message.vote.node), "request"
            case messages.Leading():
                return "LEADING", "response"
            case messages.FollowerInfo():
                return f"CEPOCH {message.epoch}", "request"
            case messages.NewEpoch():
                return f"NEWEPOCH {message.epoch}", "request"
            case messages.AckEpoch():
                return f"ACK-E, zxid ({message.term}, {message.index})", "response"
            case messages.Truncate():
                return f"TRUNC ({message.previous_term}, {message.previous_index})", "request"
            case messages.Diff():
                return f"DIFF {label_entries(message.entries)}", "request"
            case messages.NewLeader(entries=[entry]):
                return f"NEWLEADER ({entry.term}, {entry.index})", "request"
        assert isinstance(message, messages.OutOfSync), message
        return Text("lacks entry {index}", index=message.rejected_index), "rejection"

    def explain_timeout(self, step: ReplicaStep) -> Text:
        if step.sent(messages.FollowerInfo):
            return Text("Node {node} is still waiting for its chosen leader, so it asks again to join.", node=step.node)
        if step.after.protocol_state["election_round"] == step.before.protocol_state["election_round"]:
            return Text("The election is still open, so node {node} repeats its vote.", node=step.node)
        return Text(
            "Node {node} times out without a leader, so it starts an election and votes for itself.", node=step.node
        )

    def explain_message(self, step: ReplicaStep, sender: int, message: Message) -> Text | None:
        assert isinstance(message, messages.ZabMessage), message
        node = step.node
        match message:
            case messages.Notification():
                return _explain_vote(step, sender, message.vote.node)
            case _ if step.sent(messages.FollowerInfo):
                if message.epoch < step.after.term or isinstance(message, messages.NewEpoch):
                    return step.explain_stale_sender(sender)
                return Text(
                    "Node {node} learns that node {sender} leads, and asks to join it.", node=node, sender=sender
                )
            case messages.FollowerInfo():
                return _explain_follower_info(step, sender)
            case _ if message.epoch != step.after.term:
                return None
            case messages.NewEpoch() if step.sent(messages.AckEpoch):
                return Text(
                    "Node {node} accepts {term}, promises to ignore earlier leaders, and reports its last zxid.",
                    node=node,
                    term=step.term,
                )
            case messages.AckEpoch():
                return _explain_epoch_acknowledgement(step, sender)
            case messages.LeaderMessage() if step.sent(messages.OutOfSync):
                return step.explain_mismatch(message.previous_index)
            case messages.Truncate() if step.saved:
                return Text(
                    "Node {node} should discard {entries}, but carries it into {term} instead.",
                    node=node,
                    entries=label_entries(step.saved),
                    term=step.term,
                )
            case messages.NewLeader() if step.sent(messages.AckLeader):
                return Text(
                    "Node {node} has reached the start of {term} in the leader's history, which completes its "
                    "synchronization.",
                    node=node,
                    term=step.term,
                )
            case messages.LeaderMessage() | messages.Commit() | messages.UpToDate():
                return step.explain_leader_message(sender)
            case messages.Ack():
                return step.explain_acknowledgement(sender)
            case messages.OutOfSync():
                return step.explain_repair(sender)
        return None


def _explain_vote(step: ReplicaStep, sender: int, choice: int) -> Text | None:
    node, state = step.node, step.after.protocol_state["state"]
    if step.sent(messages.Leading):
        return Text(
            "Node {node} tells node {sender} that it already leads, so no election is needed.", node=node, sender=sender
        )
    if step.sent(messages.FollowerInfo):
        return Text(
            "Node {node} sees that node {choice} has won the election, and asks to join it.", node=node, choice=choice
        )
    if state == "discovering" != step.before.protocol_state["state"]:
        return Text(
            "A quorum votes for node {node}, so it starts discovery and waits for its followers' epochs.", node=node
        )
    if (sent := step.sent(messages.Notification)) is not None:
        if not sent.looking:
            return Text(
                "Node {node} tells node {sender} that it has settled on node {choice}.",
                node=node,
                sender=sender,
                choice=sent.vote.node,
            )
        return Text(
            "Node {node} votes for node {choice}, the best candidate that it knows: the newest history wins, and then"
            " the highest id.",
            node=node,
            choice=sent.vote.node,
        )
    if state == "looking":
        return Text(
            "Node {node} sees that node {sender} votes for node {choice}, which does not decide the election yet.",
            node=node,
            sender=sender,
            choice=choice,
        )
    if step.after.leader not in (None, node):
        return Text("Node {node} still follows a leader, so it stays out of the election.", node=node)
    return None


def _explain_follower_info(step: ReplicaStep, sender: int) -> Text:
    node = step.node
    if step.after.term > step.before.term:
        return Text(
            "Node {node} knows the epochs of a quorum, and proposes a higher one: {term}.", node=node, term=step.term
        )
    if step.sent(messages.NewEpoch):
        return Text("Node {node} invites node {sender} into {term}.", node=node, sender=sender, term=step.term)
    if step.after.protocol_state["state"] == "discovering":
        return Text(
            "Node {node} notes the epoch of node {sender}, and waits for those of a quorum.", node=node, sender=sender
        )
    return Text(
        "Node {node} does not consider itself elected, so node {sender} cannot join it.", node=node, sender=sender
    )


def _explain_epoch_acknowledgement(step: ReplicaStep, sender: int) -> Text | None:
    node = step.node
    if step.is_elected:
        return Text(
            "A quorum has accepted {term}, so node {node} leads and starts to synchronize its followers.",
            node=node,
            term=step.term,
        )
    if step.sent(messages.Truncate):
        return Text(
            "Node {sender} has entries that the leader's history lacks, so node {node} tells it to discard them.",
            node=node,
            sender=sender,
        )
    if step.after.role is Role.LEADER:
        return Text(
            "Node {node} synchronizes node {sender}, starting after that node's last zxid.", node=node, sender=sender
        )
    if step.sent(messages.Notification):
        return Text("Too many nodes have a newer history than node {node}, so it starts another election.", node=node)
    if step.after.protocol_state["state"] == "discovering":
        return Text(
            "Node {node} notes that node {sender} has accepted {term}, and waits for a quorum.",
            node=node,
            sender=sender,
            term=step.term,
        )
    return None


ZAB: Final = LabProtocol("zab", "ZAB", FAULT_MODEL, ZabLog, (DISCARD_LEFTOVERS,), EXPLANATIONS, serves_reads=True)
