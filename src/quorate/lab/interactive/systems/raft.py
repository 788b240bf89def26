"""Raft in the laboratory: its labels and sentences, and replicas that ignore its safety rules."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

import msgspec

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus import raft
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import Event, Message, Receive, ReplicaConfig, Role
from quorate.consensus.raft.hard_state import decode_hard_state
from quorate.consensus.raft.leader import Leader
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesResponse,
    Commit,
    RaftMessage,
    RequestVote,
    RequestVoteResponse,
)
from quorate.consensus.raft.replica import RaftReplica
from quorate.lab.interactive.run import LabProtocol, Rule
from quorate.lab.interactive.systems.reads import READ_INDEX, SESSION_TOKEN
from quorate.lab.interactive.systems.replica_step import ReplicaStep, describe_pre_vote, label_entries
from quorate.lab.interactive.systems.replicated_log import (
    DETERMINISTIC_COMMANDS,
    EXPLANATIONS,
    FAULT_MODEL,
    SYNCHRONOUS_REPLICATION,
    ReplicaFactory,
    ReplicatedLog,
)
from quorate.player.frames import MessageKind
from quorate.player.text import Text

VOTE_ONCE: Final = Rule("vote-once", Text("Vote only once per term"), "split-vote")
UP_TO_DATE_LOG: Final = Rule("up-to-date-log", Text("Vote only for a candidate whose log is up to date"), "raft")
COMMIT_OWN_TERM: Final = Rule(
    "commit-own-term", Text("Count copies only for entries of the leader's own term"), "figure-8"
)


class AnyTermLeader(Leader):
    """A leader that commits every entry that a majority has stored, even one of an earlier term."""

    def _advance_commit(self) -> None:
        self._commit(self.state.quorum.highest_quorum_value(self._match_indexes))


class UnsafeRaftReplica(RaftReplica):
    """A Raft replica that ignores some of the rules for voting and committing."""

    def __init__(
        self,
        rules_off: Collection[Rule],
        config: ReplicaConfig,
        recovered: RecoveredState,
        random: RandomSource,
        now_ms: int,
    ) -> None:
        super().__init__(config, recovered, random, now_ms)
        self._rules_off = rules_off

    def _can_grant_vote(self, sender: int, message: RequestVote) -> bool:
        state, vote = self._state, self._state.voted_for
        if UP_TO_DATE_LOG in self._rules_off:
            message = msgspec.structs.replace(message, last_term=state.log.last_term, last_index=state.log.last_index)
        if VOTE_ONCE in self._rules_off and not message.pre_vote and vote != state.node_id:
            state.voted_for = None
        if not (is_granted := super()._can_grant_vote(sender, message)):
            state.voted_for = vote
        return is_granted

    def _become_leader(self) -> None:
        if COMMIT_OWN_TERM in self._rules_off:
            self._role = AnyTermLeader(self._state)
        else:
            super()._become_leader()


class RaftLog(ReplicatedLog):
    """A log that Raft replicates."""

    protocol = raft.PROTOCOL

    def unsafe_replica_factory(self) -> ReplicaFactory:
        return partial(UnsafeRaftReplica, self.rules_off)

    def describe_term(self, term: int) -> Text:
        return Text("term {term}", term=term)

    def describe_vote(self, hard_state: bytes | None) -> Text | str:
        vote = decode_hard_state(hard_state)[1]
        return "" if vote is None else Text("voted for {node}", node=vote)

    def describe_message(self, message: Message) -> tuple[Text | str, MessageKind]:
        match message:
            case AppendEntries(entries=[]):
                return Text("heartbeat"), "heartbeat"
            case AppendEntries():
                return f"Append {label_entries(message.entries)}", "request"
            case AppendEntriesResponse():
                return Text("stored up to {index}", index=message.match_index), "response"
            case AppendEntriesRejection():
                return Text("Append rejected"), "rejection"
            case RequestVote(pre_vote=True):
                return Text("PreVote, log ends at {index}", index=message.last_index), "request"
            case RequestVote():
                return Text("RequestVote, term {term}", term=message.term), "request"
            case RequestVoteResponse(pre_vote=True):
                return describe_pre_vote(message.granted)
            case RequestVoteResponse():
                return (Text("vote granted"), "response") if message.granted else (Text("vote refused"), "rejection")
        assert isinstance(message, Commit), message
        return f"Commit {message.commit_index}", "request"

    def describe_sent(self, message: Message, cause: Event, step: ReplicaStep) -> tuple[Text | str, MessageKind]:
        label, kind = super().describe_sent(message, cause, step)
        has_entries = isinstance(cause, Receive) and isinstance(cause.message, AppendEntries) and cause.message.entries
        if isinstance(message, AppendEntriesResponse) and has_entries and not step.saved:
            # The response to a repeated entry confirms only that entry, even if the follower has later ones.
            return Text("already received"), kind
        return label, kind

    def explain_message(self, step: ReplicaStep, sender: int, message: Message) -> Text | None:
        assert isinstance(message, RaftMessage), message
        if message.term < step.before.term:
            return step.explain_stale_sender(sender) if step.sent(RaftMessage) else None
        match message:
            case RequestVote():
                return self._explain_vote_request(step, sender, message)
            case AppendEntries() if step.sent(AppendEntriesRejection):
                return step.explain_mismatch(message.previous_index)
            case AppendEntries() | Commit():
                return step.explain_leader_message(sender)
            case _ if step.after.term > step.before.term and step.after.role is Role.FOLLOWER:
                return Text(
                    "Node {node} learns that {term} has already begun, and becomes a follower in it.",
                    node=step.node,
                    term=step.term,
                )
            case RequestVoteResponse():
                return _explain_vote(step, sender, message)
            case AppendEntriesRejection():
                return step.explain_repair(sender)
        return self._explain_old_entry(step, sender) or step.explain_acknowledgement(sender)

    def _explain_vote_request(self, step: ReplicaStep, sender: int, request: RequestVote) -> Text:
        node, term, log = step.node, step.term, self.processes[step.node].log
        if (response := step.sent(RequestVoteResponse)) is None:
            return step.explain_ignored_candidate(sender)
        vote = step.before.protocol_state["voted_for"]
        has_voted = request.term == step.before.term and vote not in (-1, sender)
        is_behind = (request.last_term, request.last_index) < (log.term_at(log.end_index) or 0, log.end_index)
        if not response.granted:
            if has_voted:
                return Text(
                    "Node {node} refuses node {sender}, because its vote in {term} has gone to node {vote}.",
                    node=node,
                    sender=sender,
                    term=term,
                    vote=vote,
                )
            if is_behind:
                return Text(
                    "Node {node} refuses node {sender}, whose log is less up to date than its own.",
                    node=node,
                    sender=sender,
                )
            if step.after.leader is not None:
                return Text(
                    "Node {node} refuses node {sender}, because {term} already has a leader.",
                    node=node,
                    sender=sender,
                    term=term,
                )
            return Text("Node {node} refuses to vote for node {sender}.", node=node, sender=sender)
        if has_voted:
            return Text(
                "Node {node} supports node {sender}, although its vote in {term} has gone to node {vote}.",
                node=node,
                sender=sender,
                term=term,
                vote=vote,
            )
        if is_behind:
            return Text(
                "Node {node} supports node {sender}, although that node's log is less up to date than its own.",
                node=node,
                sender=sender,
            )
        if request.pre_vote:
            return step.explain_granted_pre_vote(sender)
        return Text(
            "Node {node} gives its vote in {term} to node {sender}, whose log is at least as up to date as its own.",
            node=node,
            sender=sender,
            term=term,
        )

    def _explain_old_entry(self, step: ReplicaStep, sender: int) -> Text | None:
        """Explain an acknowledgement that shows an uncommitted entry of an earlier term to be on a majority."""
        node, after = step.node, step.after
        index = after.match_indexes.get(sender, 0)
        if index <= step.before.commit_index or self.processes[node].log.term_at(index) == after.term:
            return None
        if after.commit_index >= index:
            return Text(
                "Node {node} commits index {index} because a majority has it, although it is from an earlier term.",
                node=node,
                index=index,
            )
        if 2 * sum(each >= index for each in (after.durable_index, *after.match_indexes.values())) > len(after.voters):
            return Text(
                "A majority has index {index}, but node {node} does not commit it, because it is from an earlier term.",
                node=node,
                index=index,
            )
        return None


def _explain_vote(step: ReplicaStep, sender: int, response: RequestVoteResponse) -> Text | None:
    if step.is_elected:
        return Text(
            "Node {node} has a majority of the votes, so it leads {term} and starts by appending a no-op.",
            node=step.node,
            term=step.term,
        )
    if step.after.term > step.before.term:
        return Text(
            "A majority would vote for node {node}, so it starts {term} and votes for itself.",
            node=step.node,
            term=step.term,
        )
    if response.pre_vote and response.granted and response.term == step.after.term:
        return None
    return step.explain_vote_count(sender, response.granted, response.pre_vote)


RAFT: Final = LabProtocol(
    "raft",
    "Raft",
    FAULT_MODEL,
    RaftLog,
    (
        VOTE_ONCE,
        UP_TO_DATE_LOG,
        COMMIT_OWN_TERM,
        SYNCHRONOUS_REPLICATION,
        DETERMINISTIC_COMMANDS,
        READ_INDEX,
        SESSION_TOKEN,
    ),
    EXPLANATIONS,
    serves_reads=True,
)
