"""One step of a replica, with the labels and sentences that Raft, Multi-Paxos and ZAB have in common."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.consensus.api.records import Entry, TruncateFrom
from quorate.consensus.api.replica import Effects, Message, Role, Status
from quorate.player.frames import MessageKind
from quorate.player.text import Text


class Command(NamedTuple):
    """The payload of an entry: a client's value, and the time at which the leader received it."""

    value: str
    timestamp_ms: int

    def encode(self) -> bytes:
        return f"{self.value}@{self.timestamp_ms}".encode()

    @staticmethod
    def decode(payload: bytes) -> Command:
        value, _, timestamp_ms = payload.decode().rpartition("@")
        return Command(value, int(timestamp_ms))


def label_entry(entry: Entry) -> str:
    return Command.decode(entry.payload).value if entry.payload else "no-op"


def label_entries(entries: Sequence[Entry]) -> str:
    """Return a label such as "[2: A]", or "[2–4]" for several entries."""
    first, last = entries[0], entries[-1]
    return f"[{first.index}: {label_entry(first)}]" if len(entries) == 1 else f"[{first.index}–{last.index}]"


def describe_pre_vote(is_granted: bool) -> tuple[Text, MessageKind]:
    return (Text("would vote"), "response") if is_granted else (Text("would not vote"), "rejection")


@dataclass(slots=True)
class ReplicaStep:
    """The effects of one event on a replica, from which the sentence about the step is derived."""

    node: int
    before: Status
    after: Status
    effects: Effects
    saved: Sequence[Entry]
    """The entries that the step started to write."""
    term: Text
    """The node's term, ballot or epoch after the step."""

    @property
    def is_elected(self) -> bool:
        return self.after.role is Role.LEADER and self.before.role is not Role.LEADER

    def sent[MessageT: Message](self, message_type: type[MessageT]) -> MessageT | None:
        """Return the first message of a type that the node sends now or after its disk write."""
        sends = (*self.effects.messages, *self.effects.messages_after_persist)
        return next((send.message for send in sends if isinstance(send.message, message_type)), None)

    # --- elections ---------------------------------------------------------------------------

    def explain_pre_vote_start(self) -> Text:
        if self.before.role is Role.CANDIDATE:
            return Text("Node {node} has not won a quorum in time, so it starts again with a pre-vote.", node=self.node)
        return Text(
            "Node {node} times out waiting for a leader, and asks in a pre-vote whether it could win an election.",
            node=self.node,
        )

    def explain_ignored_candidate(self, sender: int) -> Text:
        if self.after.role is Role.LEADER:
            return Text(
                "Node {node} is still the leader, so it ignores the campaign of node {sender}.",
                node=self.node,
                sender=sender,
            )
        return Text(
            "Node {node} has recently heard from its leader, so it ignores the campaign of node {sender}.",
            node=self.node,
            sender=sender,
        )

    def explain_granted_pre_vote(self, sender: int) -> Text:
        return Text(
            "Node {node} has no leader either, so it tells node {sender} that it would vote for it.",
            node=self.node,
            sender=sender,
        )

    def explain_vote_count(self, sender: int, is_granted: bool, is_pre_vote: bool) -> Text | None:
        """Explain a response that does not give the candidate its quorum."""
        if self.before.protocol_state["state"] != ("pre-candidate" if is_pre_vote else "candidate"):
            return None
        if self.after.role is Role.FOLLOWER:
            return Text(
                "Too many nodes have refused node {node}, so it gives up and becomes a follower.", node=self.node
            )
        if is_granted:
            return Text(
                "Node {node} has the support of node {sender}, but no quorum yet.", node=self.node, sender=sender
            )
        return Text(
            "Node {node} is refused by node {sender}, and keeps waiting for a quorum.", node=self.node, sender=sender
        )

    # --- leaders -----------------------------------------------------------------------------

    def explain_leader_timeout(self) -> Text:
        if self.after.role is Role.LEADER:
            return Text("Node {node} sends heartbeats, so that its followers do not start an election.", node=self.node)
        return Text("Node {node} has not heard from a quorum for too long, so it steps down.", node=self.node)

    def explain_acknowledgement(self, sender: int) -> Text | None:
        node, after = self.node, self.after
        if after.role is not Role.LEADER:
            return None
        if after.commit_index > self.before.commit_index:
            return Text(
                "With node {sender}, a quorum has stored the log up to index {index}, so node {node} commits it.",
                node=node,
                sender=sender,
                index=after.commit_index,
            )
        index = after.match_indexes[sender]
        if index > self.before.match_indexes[sender]:
            if index > after.commit_index:
                return Text(
                    "Node {node} notes that node {sender} has stored index {index}, but cannot commit it yet.",
                    node=node,
                    sender=sender,
                    index=index,
                )
            return Text(
                "Node {node} notes that node {sender} has also stored index {index}, which is already committed.",
                node=node,
                sender=sender,
                index=index,
            )
        return Text("Node {node} notes that node {sender} still follows it.", node=node, sender=sender)

    def explain_repair(self, sender: int) -> Text | None:
        if not self.effects.messages:
            return None
        return Text(
            "Node {node} learns that node {sender} lacks entries, so it goes back in its log and sends from there.",
            node=self.node,
            sender=sender,
        )

    # --- followers ---------------------------------------------------------------------------

    def explain_stale_sender(self, sender: int) -> Text:
        return Text(
            "Node {node} has already reached {term}, so it rejects the outdated message from node {sender}.",
            node=self.node,
            term=self.term,
            sender=sender,
        )

    def explain_mismatch(self, index: int) -> Text:
        return Text(
            "Node {node} lacks the leader's entry at index {index}, and asks the leader to go back.",
            node=self.node,
            index=index,
        )

    def explain_leader_message(self, sender: int) -> Text | None:
        """Explain how a follower took entries, a commit index or a heartbeat."""
        node = self.node
        if self.after.leader != sender:
            return None
        for record in self.effects.records:
            if isinstance(record, TruncateFrom):
                return Text(
                    "Node {node} discards its entries from index {index} on, because the leader's log differs there.",
                    node=node,
                    index=record.index,
                )
        if self.saved:
            return Text(
                "Node {node} adds {entries} to its log, and must write it to disk before it responds.",
                node=node,
                entries=label_entries(self.saved),
            )
        if self.after.commit_index > self.before.commit_index:
            return Text(
                "Node {node} learns that the log is committed up to index {index}, and may apply it.",
                node=node,
                index=self.after.commit_index,
            )
        return Text(
            "Node {node} hears from its leader, node {sender}, and restarts its election timer.",
            node=node,
            sender=sender,
        )

    # --- disks -------------------------------------------------------------------------------

    def explain_disk_write(self, entries: Sequence[Entry], label: Text | str | None) -> Text:
        """Explain the completed write of `entries`. `label` names a message that was waiting for it."""
        node = self.node
        if self.after.commit_index > self.before.commit_index:
            return Text(
                "The disk write of node {node} completes a quorum, so it commits the log up to index {index}.",
                node=node,
                index=self.after.commit_index,
            )
        if entries and label:
            return Text(
                "Node {node} now has {entries} on disk, so it sends “{label}”.",
                node=node,
                entries=label_entries(entries),
                label=label,
            )
        if entries:
            return Text(
                "Node {node} now has {entries} on disk, where it survives a crash.",
                node=node,
                entries=label_entries(entries),
            )
        if label:
            return Text(
                "Node {node} has saved its state and cannot forget it in a crash, so it sends “{label}”.",
                node=node,
                label=label,
            )
        return Text("Node {node} has saved its new state to disk.", node=node)
