"""Two-phase commit in the laboratory. Node 1 is the coordinator, and the other nodes are participants.

A write is a transaction that creates a new key at every participant. The last participant also holds an
account. A write such as `apple=30` charges it that price, so this participant votes no if the balance is too low.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from quorate.lab.interactive.checkers import DecisionChecker
from quorate.lab.interactive.run import LabProtocol, Rule, Run, System, Write
from quorate.lab.interactive.systems.inspection import yes_votes
from quorate.lab.textbook.two_phase_commit import (
    Coordinator,
    CoordinatorConfig,
    CoordinatorState,
    Participant,
    ParticipantConfig,
    ParticipantState,
)
from quorate.lab.textbook.two_phase_commit.effects import Begin, Effects, Event, Persisted, Receive, Send, Tick
from quorate.lab.textbook.two_phase_commit.messages import (
    Acknowledgement,
    AnyMessage,
    Decision,
    Inquiry,
    Outcome,
    Prepare,
    TransactionId,
    Vote,
)
from quorate.lab.textbook.two_phase_commit.records import AnyRecord, Committed, Forgotten, Prepared, Resolved
from quorate.lab.textbook.two_phase_commit.table import Add, Create, IntegerTable, encode_operation
from quorate.player.frames import EntryState, EntryView, MessageKind, StateView, TallyView
from quorate.player.text import Text

COORDINATOR: Final = 1
ACCOUNT: Final = "the balance"
BALANCE: Final = 20
VOTE_TIMEOUT_MS: Final = 400
MAX_OPEN_TRANSACTIONS: Final = 8
"""Bounds the messages in flight, because every participant asks every node about each blocked transaction."""

AWAIT_DECISION: Final = Rule(
    "await-decision",
    Text("A participant only prepares its part, and waits for the decision before it commits."),
    "two-phase-commit",
)
BLOCK_IN_DOUBT: Final = Rule(
    "block-in-doubt", Text("A participant that has voted yes does not abort on a timeout."), "coordinator-crash"
)


class CommitsImmediately(Participant):
    """Commits its part of a transaction as soon as it arrives. It is never in doubt."""

    def _handle_prepare(self, prepare: Prepare) -> None:
        super()._handle_prepare(prepare)
        if prepare.transaction in self.in_doubt:
            self._resolve(prepare.transaction, True)


class AbortsOnTimeout(Participant):
    """Aborts an in-doubt transaction when it should ask for the decision."""

    def _send_inquiries(self) -> None:
        for transaction, due_ms in [*self._next_inquiry_ms.items()]:
            if due_ms <= self._now_ms:
                self._resolve(transaction, False)


class _Transaction(NamedTuple):
    """A transaction as the reader sees it: its position in the run, and the client's write."""

    position: int
    write: Write

    @property
    def value(self) -> str:
        return self.write.value

    def entry(self, state: EntryState, is_aborted: bool = False) -> EntryView:
        return EntryView(self.position, f"✗{self.value}" if is_aborted else self.value, state)


class TwoPhaseCommit(System):
    """Runs the textbook coordinator and participants, each with a log on its disk."""

    def __init__(
        self, run: Run, participant: Callable[[ParticipantConfig, ParticipantState, int], Participant] = Participant
    ) -> None:
        super().__init__(run)
        if AWAIT_DECISION.name in run.rules_off:
            participant = CommitsImmediately
        elif BLOCK_IN_DOUBT.name in run.rules_off:
            participant = AbortsOnTimeout
        self._participant_class = participant
        self._nodes_by_name = {self.name(node): node for node in run.nodes}
        self._transactions: dict[int, _Transaction] = {}
        self._entries: dict[int, dict[int, EntryView]] = {node: {} for node in run.nodes}
        """What each node shows of each transaction, by transaction number."""
        self.logs: Final[dict[int, list[AnyRecord]]] = {node: [] for node in run.nodes}
        self.machines: Final[dict[int, Coordinator | Participant]] = {}
        self.checker: Final = DecisionChecker()

    def name_of(self, transaction: TransactionId) -> str:
        """Return the name under which the reader sees a transaction, which is the value that it writes."""
        return self._transactions[transaction.number].value

    def recover(self, node: int) -> ParticipantState:
        """Return the state that a participant has on its disk."""
        state = ParticipantState(IntegerTable({ACCOUNT: BALANCE} if node == self.run.nodes[-1] else {}))
        for record in self.logs[node]:
            state.apply(record)
        return state

    def start(self, node: int) -> None:
        name, now_ms = self.name(node), self.run.clock_ms(node)
        if node == COORDINATOR:
            state = CoordinatorState()
            for record in self.logs[node]:
                state.apply(record)
            self.machines[node] = Coordinator(CoordinatorConfig(name, VOTE_TIMEOUT_MS), state, now_ms)
        else:
            self.machines[node] = self._participant_class(ParticipantConfig(name), self.recover(node), now_ms)
        # The first disk write is part of the start, so that a running coordinator always accepts writes.
        effects = self.machines[node].step(Tick(), now_ms)
        self._send(node, effects.messages)
        self._on_durable(node, effects)

    def crash(self, node: int) -> None:
        del self.machines[node]
        entries = self._entries[node]
        self._entries[node] = {number: entry for number, entry in entries.items() if entry.state != "volatile"}
        for entry in entries.values():
            if node == COORDINATOR and entry.state == "volatile":  # presumed abort
                self.run.check(self.checker.on_decision, self.name(node), entry.index, False)

    def write(self, node: int | None, write: Write) -> Text:
        """Begin a transaction. Clients always use the coordinator, whichever node is named."""
        coordinator = self.machines.get(COORDINATOR)
        if not isinstance(coordinator, Coordinator):
            return Text("The write fails, because the coordinator is down and no other node can replace it.")
        if max(map(self._open_count, self.run.nodes)) >= MAX_OPEN_TRANSACTIONS:
            return Text("Too many transactions are open. Let some of them finish first.")
        value, number = write.value, coordinator.next_number
        create, price = Create(f"order {number}", 1), value.partition("=")[2]
        operations = {self.name(each): encode_operation(create) for each in self.run.nodes if each != COORDINATOR}
        if price.isdecimal():
            operations[self.name(self.run.nodes[-1])] = encode_operation(create, Add(ACCOUNT, -int(price)))
        self._transactions[number] = _Transaction(len(self._transactions) + 1, write)
        self._entries[COORDINATOR][number] = self._transactions[number].entry("volatile")
        self._step(COORDINATOR, Begin(number, "client", operations))
        return Text("The coordinator asks every participant to prepare the transaction {value}.", value=value)

    def receive(self, node: int, sender: int, message: AnyMessage) -> Text:
        effects = self._step(node, Receive(self.name(sender), message))
        number, machine = message.transaction.number, self.machines[node]
        words = {"node": node, "sender": sender, "value": self._transactions[number].value}
        if isinstance(machine, Coordinator):
            sentence = _explain_coordinator(message, effects, number in machine.unfinished, words)
        else:
            sentence = _explain_participant(message, effects, words)
        return sentence or Text(
            "“{label}” changes nothing at node {node}.", node=node, label=self._describe(message)[0]
        )

    def deadline_ms(self, node: int) -> int | None:
        return self.machines[node].deadline_ms()

    def tick(self, node: int) -> Text:
        effects = self._step(node, Tick())
        messages = _messages(effects)
        if any(isinstance(message, Outcome) for message in messages):
            return Text("The coordinator has waited too long for a vote, so it aborts the transaction.")
        if node == COORDINATOR:
            return Text("The coordinator repeats the requests that have had no response.")
        if any(isinstance(record, Resolved) for record in effects.records):
            return Text("Node {node} stops waiting and decides alone, although it has voted yes.", node=node)
        if not messages:
            return Text("Node {node} keeps waiting for the decision.", node=node)
        return Text("Node {node} has voted yes and must not decide alone, so it asks for the decision.", node=node)

    # --- effects -----------------------------------------------------------------------------

    def _step(self, node: int, event: Event) -> Effects:
        effects = self.machines[node].step(event, self.run.clock_ms(node))
        self._send(node, effects.messages)
        for record in effects.records:
            if isinstance(record, Prepared):
                number = record.transaction.number
                self._entries[node][number] = self._transactions[number].entry("volatile")
        if effects.ticket:
            self.run.persist(node, partial(self._on_durable, node, effects))
        return effects

    def _on_durable(self, node: int, effects: Effects) -> Text:
        sentences = [self._append(node, record) for record in effects.records]
        self._send(node, effects.messages_after_persist)
        self._step(node, Persisted(effects.ticket))
        return (
            sentences[-1] if sentences else Text("Node {node} sends the messages that waited for its disk.", node=node)
        )

    def _append(self, node: int, record: AnyRecord) -> Text:
        self.logs[node].append(record)
        match record:
            case Prepared():
                number = record.transaction.number
                self._entries[node][number] = self._transactions[number].entry("durable")
                self.run.note(node, "note", Text("locks, logs its yes vote"))
                return Text("Node {node} can now commit even after a crash, so it votes yes.", node=node)
            case Committed():
                self._decide(node, record.number, True, "committed")
                return Text("The decision to commit is on disk and thus final, so the coordinator announces it.")
            case Resolved(committed=True):
                self._decide(node, record.transaction.number, True, "committed")
                return Text("Node {node} has the commit on disk, and acknowledges it.", node=node)
            case Resolved():
                self._decide(node, record.transaction.number, False, "durable")
                return Text("Node {node} has the abort on disk.", node=node)
            case Forgotten():
                return Text("The coordinator has logged the end of the transaction, and will not announce it again.")
        return Text("Node {node} has logged its start.", node=node)

    def _decide(self, node: int, number: int, committed: bool, state: EntryState) -> None:
        transaction = self._transactions[number]
        self._entries[node][number] = transaction.entry(state, not committed)
        value = transaction.value
        text = Text("commits {value}", value=value) if committed else Text("aborts {value}", value=value)
        self.run.note(node, "note", text)
        self.run.check(self.checker.on_decision, self.name(node), transaction.position, committed)

    def _send(self, node: int, sends: Sequence[Send]) -> None:
        # An abort is noted before the messages that announce it.
        for send in sorted(sends, key=lambda send: not isinstance(send.message, Outcome)):
            message, number = send.message, send.message.transaction.number
            if not isinstance(message, Outcome):
                self.run.send(node, self._nodes_by_name[send.to], message, *self._describe(message))
            elif message.committed:
                self.run.on_committed(self._transactions[number].write)
            else:
                self._decide(node, number, False, "volatile")

    # --- views -------------------------------------------------------------------------------

    def _describe(self, message: AnyMessage) -> tuple[str, MessageKind]:
        value = self.name_of(message.transaction)
        match message:
            case Vote():
                return (f"Yes {value}", "response") if message.yes else (f"No {value}", "rejection")
            case Decision():
                return (f"Commit {value}", "request") if message.committed else (f"Abort {value}", "rejection")
            case Acknowledgement():
                return f"Ack {value}", "response"
        return f"{type(message).__name__} {value}", "request"

    def _open_count(self, node: int) -> int:
        if (machine := self.machines.get(node)) is None:
            return 0
        return len(machine.unfinished if isinstance(machine, Coordinator) else machine.in_doubt)

    def view(self, node: int) -> StateView:
        log, count = [entry for _, entry in sorted(self._entries[node].items())], self._open_count(node)
        if node == COORDINATOR:
            detail = Text("{count} open", count=count) if count else ""
            return StateView(Text("coordinator"), "", detail, log, "leader", self._view_votes())
        if count:
            return StateView(Text("participant"), "", Text("in doubt, locked"), log, "candidate")
        return StateView(Text("participant"), log=log)

    def _view_votes(self) -> list[TallyView]:
        coordinator = self.machines.get(COORDINATOR)
        votes = yes_votes(coordinator) if isinstance(coordinator, Coordinator) else {}
        return [
            TallyView(
                Text("votes on {value}", value=self._transactions[number].value),
                len(self.run.nodes) - 1,
                sorted(self._nodes_by_name[name] for name in names),
            )
            for number, names in votes.items()
        ]


def _messages(effects: Effects) -> list[AnyMessage]:
    return [send.message for send in effects.messages + effects.messages_after_persist]


def _explain_coordinator(message: AnyMessage, effects: Effects, is_open: bool, words: dict[str, object]) -> Text | None:
    match message, _messages(effects):
        case _, [*_, Outcome(committed=True)]:
            return Text(
                "All participants have voted yes, so the coordinator logs the decision to commit {value}.", **words
            )
        case _, [*_, Outcome()]:
            return Text("Node {sender} has voted no, so the coordinator aborts {value}.", **words)
        case _, [Decision(committed=True)]:
            return Text("The coordinator finds the commit of {value} in its log, and tells node {sender}.", **words)
        case _, [Decision()]:
            return Text("The coordinator has no record of {value}, so it tells node {sender} to abort.", **words)
        case Acknowledgement(), _ if effects.records:
            return Text("All participants have acknowledged {value}, so the coordinator can forget it.", **words)
        case Acknowledgement() | Vote(yes=True), _ if is_open:
            return Text(
                "The coordinator has the response of node {sender}, but needs one from every participant.", **words
            )
        case Inquiry(), _:
            return Text("The coordinator cannot respond, because it is still collecting votes on {value}.", **words)
    return None


def _explain_participant(message: AnyMessage, effects: Effects, words: dict[str, object]) -> Text | None:
    match message, effects.records, _messages(effects):
        case Prepare(), [*_, Resolved(committed=True)], _:
            return Text("Node {node} commits {value} at once, without knowing the other votes.", **words)
        case _, _, [Vote(yes=False)]:
            return Text("Node {node} cannot carry out its part of {value}, so it votes no.", **words)
        case _, [Prepared()], _:
            return Text("Node {node} locks the data of {value}, and writes the change to its log.", **words)
        case _, _, [Vote()]:
            return Text("Node {node} votes yes on {value}, and logs nothing new.", **words)
        case Inquiry(), [Resolved(committed=False)], _:
            return Text(
                "Node {node} has no yes vote on {value} in its log, so it aborts and tells node {sender}.", **words
            )
        case _, [Resolved(committed=True)], _:
            return Text("Node {node} learns the decision, commits {value} and releases its locks.", **words)
        case _, [Resolved()], _:
            return Text("Node {node} learns the decision, discards {value} and releases its locks.", **words)
        case _, _, [Decision(committed=True)]:
            return Text("Node {node} tells node {sender} to commit {value}.", **words)
        case _, _, [Decision()]:
            return Text("Node {node} tells node {sender} to abort {value}.", **words)
        case _, _, [Acknowledgement()]:
            return Text("Node {node} has already finished {value}, and acknowledges it again.", **words)
        case Inquiry(), _, _:
            return Text("Node {node} does not know the decision on {value} either, so it cannot help.", **words)
    return None


TWO_PHASE_COMMIT: Final = LabProtocol(
    "two-phase-commit",
    Text("Two-phase commit"),
    Text(
        "Nodes may crash and restart, and messages may be lost, delayed or duplicated. "
        "A commit needs every node, and prepared participants can block while the coordinator is down."
    ),
    TwoPhaseCommit,
    (AWAIT_DECISION, BLOCK_IN_DOUBT),
    {"agreement": Text("One node has committed a transaction that another has aborted, so it is not atomic.")},
    write_hint=Text(
        "The last node starts with a balance of {balance}, so it votes no to the value apple=30.", balance=BALANCE
    ),
)
