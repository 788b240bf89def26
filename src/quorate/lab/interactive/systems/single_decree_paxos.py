"""Single-decree Paxos in the laboratory. Every node hosts a proposer, an acceptor and a learner.

A message between the agents of one node arrives at once, without using the network.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import Message, NodeId, Send
from quorate.lab.interactive.checkers import ChosenValueChecker
from quorate.lab.interactive.run import LabProtocol, Rule, Run, System, Write
from quorate.lab.interactive.systems.inspection import paxos_tallies
from quorate.lab.textbook.single_decree_paxos import Acceptor, Learner, Proposer
from quorate.lab.textbook.single_decree_paxos.messages import (
    NO_BALLOT,
    Accept,
    Accepted,
    Ballot,
    Effects,
    Prepare,
    Promise,
    Proposal,
    Rejected,
    ToAcceptor,
    ToProposer,
)
from quorate.lab.textbook.single_decree_paxos.proposer import Phase
from quorate.player.frames import EntryState, EntryView, MessageKind, StateView
from quorate.player.text import Text

ADOPT_VALUE: Final = Rule(
    "adopt-reported-value", Text("A proposer adopts the latest value that the acceptors report."), "paxos"
)
KEEP_PROMISE: Final = Rule(
    "keep-promise", Text("An acceptor accepts no proposal below the ballot that it promised."), "duelling-proposers"
)


class IgnoresAcceptedValues(Proposer):
    """Proposes its own value even if a promise reported an accepted one."""

    def _value_to_propose(self) -> bytes:
        assert self._value is not None
        return self._value


class AcceptsBelowPromise(Acceptor):
    """Checks its promise when it handles `Prepare`, but not when it handles `Accept`."""

    def receive(self, sender: NodeId, message: ToAcceptor) -> Effects:
        return self._handle_accept(message) if isinstance(message, Accept) else super().receive(sender, message)


@dataclass(slots=True)
class _Disk:
    """A node's durable state, with the acceptor's part also in decoded form."""

    proposer: bytes | None = None
    acceptor: bytes | None = None
    promised: Ballot = NO_BALLOT
    accepted: Proposal | None = None


@dataclass(slots=True)
class _Process:
    """The memory of a running node."""

    proposer: Proposer
    acceptor: Acceptor
    learner: Learner
    wanted: Write | None = None
    """The write that a client asked this node to propose."""
    has_report: bool = False
    """Whether a promise for the proposer's current ballot has reported a value."""
    unsent: deque[list[Send]] = field(default_factory=deque)
    """For each disk write in progress, the messages that wait for it."""


class SingleDecreePaxos(System):
    """Runs the textbook agents. A write makes a node propose its value."""

    def __init__(self, run: Run, acceptor: Callable[[tuple[NodeId, ...], bytes | None], Acceptor] = Acceptor) -> None:
        super().__init__(run)
        self._acceptor_class = AcceptsBelowPromise if KEEP_PROMISE.name in run.rules_off else acceptor
        self._proposer_class = IgnoresAcceptedValues if ADOPT_VALUE.name in run.rules_off else Proposer
        self._majority = Majority(run.nodes)
        self._disks = {node: _Disk() for node in run.nodes}
        self.processes: Final[dict[int, _Process]] = {}
        self.checker: Final = ChosenValueChecker(self._majority)

    def start(self, node: int) -> None:
        disk = self._disks[node]
        self.processes[node] = _Process(
            self._proposer_class(node, self._majority, self.run.random, disk.proposer),
            self._acceptor_class(self.run.nodes, disk.acceptor),
            Learner(self._majority),
        )

    def crash(self, node: int) -> None:
        del self.processes[node]

    def receive(self, node: int, sender: int, message: Message) -> Text:
        if isinstance(message, Prepare | Accept):
            return self._on_request(node, sender, message)
        if isinstance(message, Promise | Rejected):
            return self._on_response(node, sender, message)
        assert isinstance(message, Accepted)
        return self._on_accepted(node, sender, message)

    # --- proposer ----------------------------------------------------------------------------

    def write(self, node: int | None, write: Write) -> Text:
        if not self.processes:
            return Text("All nodes are down, so the write fails.")
        idle = [each for each, process in self.processes.items() if not (process.wanted or process.learner.chosen)]
        node = node or min(idle or self.processes)
        process = self.processes[node]
        if process.learner.chosen is not None:
            return Text(
                "Node {node} refuses the write, because {value} is chosen and single-decree Paxos decides only once.",
                node=node,
                value=process.learner.chosen.decode(),
            )
        if process.wanted:
            return Text("Node {node} refuses the write, because it is already proposing a value.", node=node)
        process.wanted, value = write, write.value
        self.checker.proposed.add(value.encode())
        self.run.note(node, "note", Text("wants {value}", value=value))
        return self._start_ballot(node, process.proposer.propose(value.encode(), self.run.clock_ms(node)))

    def deadline_ms(self, node: int) -> int | None:
        return self.processes[node].proposer.deadline_ms

    def tick(self, node: int) -> Text:
        proposer = self.processes[node].proposer
        effects = proposer.tick(self.run.clock_ms(node))
        if proposer.phase is Phase.PREPARE:
            return self._start_ballot(node, effects)
        return Text(
            "Proposer {node} has not heard from a majority in time, and backs off before it retries.", node=node
        )

    def _start_ballot(self, node: int, effects: Effects) -> Text:
        def on_durable() -> Text:
            self._disks[node].proposer = effects.state
            sentence = Text("Proposer {node} asks all acceptors to promise ballot {ballot}.", node=node, ballot=ballot)
            return self._send(node, process.unsent.popleft(), sentence)

        process = self.processes[node]
        assert process.wanted is not None
        ballot = _format_ballot(process.proposer.ballot)
        process.has_report = False
        process.unsent.append([*effects.messages])
        self.run.persist(node, on_durable)
        return Text(
            "Proposer {node} wants {value}, and writes the new ballot {ballot} to disk so that it never reuses it.",
            node=node,
            value=process.wanted.value,
            ballot=ballot,
        )

    def _on_response(self, node: int, sender: int, message: ToProposer) -> Text:
        process = self.processes[node]
        proposer, phase = process.proposer, process.proposer.phase
        effects = proposer.receive(sender, message, self.run.clock_ms(node))
        if isinstance(message, Rejected) and proposer.phase is not phase:
            return Text(
                "Proposer {node} hears of the higher ballot {ballot}, and backs off for a random time.",
                node=node,
                ballot=_format_ballot(message.promised),
            )
        if isinstance(message, Rejected) or message.ballot != proposer.ballot or phase is not Phase.PREPARE:
            return Text(
                "Proposer {node} has moved on, and no longer needs “{label}”.", node=node, label=_label(message)
            )
        process.has_report |= message.accepted is not None
        if not effects.messages:
            return Text("Proposer {node} counts the promise, but has no majority yet.", node=node)
        request = effects.messages[0].message
        assert isinstance(request, Accept)
        if not process.has_report:
            reason = Text("no acceptor reported a value")
        elif isinstance(proposer, IgnoresAcceptedValues):
            reason = Text("it ignores the reported values")
        else:
            reason = Text("that is the reported value with the highest ballot")
        sentence = Text(
            "Proposer {node} has a majority of promises, and proposes {value} because {reason}.",
            node=node,
            value=request.value.decode(),
            reason=reason,
        )
        return self._send_after_writes(node, effects.messages, sentence)

    # --- acceptor and learner ----------------------------------------------------------------

    def _on_request(self, node: int, sender: int, message: ToAcceptor) -> Text:
        process = self.processes[node]
        acceptor, promised = process.acceptor, process.acceptor.promised
        effects = acceptor.receive(sender, message)
        sentence = _explain_response(node, message, promised, effects)
        if effects.state is None:
            return self._send_after_writes(node, effects.messages, sentence)
        process.unsent.append([*effects.messages])
        self.run.persist(node, partial(self._on_durable, node, effects.state, acceptor.promised, acceptor.accepted))
        return sentence

    def _on_durable(self, node: int, state: bytes, promised: Ballot, accepted: Proposal | None) -> Text:
        disk = self._disks[node]
        disk.acceptor, disk.promised, disk.accepted = state, promised, accepted
        sends = self.processes[node].unsent.popleft()
        if not sends:
            return Text("Acceptor {node} has its state on disk.", node=node)
        label = _label(sends[0].message)
        sentence = Text("Acceptor {node} has its state on disk, so it can send “{label}”.", node=node, label=label)
        return self._send(node, sends, sentence)

    def _on_accepted(self, node: int, sender: int, message: Accepted) -> Text:
        process = self.processes[node]
        if (known := process.learner.chosen) is not None:
            return Text("Node {node} already knows that {value} is chosen.", node=node, value=known.decode())
        process.learner.receive(sender, message)
        if process.learner.chosen is None:
            return Text("Node {node} counts the acceptance, but knows of no majority yet.", node=node)
        value = message.value.decode()
        self.run.check(self.checker.on_learned, node, message.value)
        process.proposer.stop()
        self.run.note(node, "commit", Text("{value} is chosen", value=value))
        if process.wanted and process.wanted.value == value:
            self.run.on_committed(process.wanted)
        return Text(
            "Node {node} learns that {value} is chosen, because a majority accepted it in ballot {ballot}.",
            node=node,
            value=value,
            ballot=_format_ballot(message.ballot),
        )

    # --- output ------------------------------------------------------------------------------

    def _send_after_writes(self, node: int, sends: Sequence[Send], sentence: Text) -> Text:
        if unsent := self.processes[node].unsent:
            unsent[-1] += sends
            return sentence
        return self._send(node, sends, sentence)

    def _send(self, node: int, sends: Sequence[Send], sentence: Text) -> Text:
        """Send messages, and extend the step's sentence with the reaction of the node's own agents."""
        for send in sorted(sends, key=lambda send: send.to == node):
            message = send.message
            if isinstance(message, Accepted):
                self.run.check(self.checker.on_accepted, node, Proposal(message.ballot, message.value))
            if self.run.violation is not None:
                break
            if send.to == node:
                sentence = Text("{step} {reaction}", step=sentence, reaction=self.receive(node, node, message))
            else:
                self.run.send(node, send.to, message, _label(message), _kind(message))
        return sentence

    def view(self, node: int) -> StateView:
        disk, process = self._disks[node], self.processes.get(node)
        state = disk if process is None else process.acceptor
        chosen = None if process is None else process.learner.chosen
        term = Text("no promise")
        if state.promised != NO_BALLOT:
            term = Text("promised {ballot}", ballot=_format_ballot(state.promised))
        log = []
        if (accepted := state.accepted) is not None:
            mark: EntryState = "durable" if accepted == disk.accepted else "volatile"
            mark = "committed" if accepted.value == chosen else mark
            log.append(EntryView(1, accepted.value.decode(), mark, _format_ballot(accepted.ballot)))
        tallies = [] if process is None else paxos_tallies(process.proposer, process.learner)
        if process is None or process.proposer.phase is Phase.IDLE:
            detail = "" if chosen is None else Text("{value} is chosen", value=chosen.decode())
            return StateView(Text("acceptor"), term, detail, log, tallies=tallies)
        role, ballot = Text("proposer"), _format_ballot(process.proposer.ballot)
        if process.proposer.phase is Phase.PREPARE:
            return StateView(role, term, Text("phase 1 of {ballot}", ballot=ballot), log, "candidate", tallies)
        if process.proposer.phase is Phase.ACCEPT:
            return StateView(role, term, Text("phase 2 of {ballot}", ballot=ballot), log, "leader", tallies)
        return StateView(role, term, Text("backing off"), log, tallies=tallies)


def _explain_response(node: int, request: ToAcceptor, promised: Ballot, effects: Effects) -> Text:
    """Say what an acceptor did with a request. `promised` is its promise before the request."""
    words = {"node": node, "ballot": _format_ballot(request.ballot), "promised": _format_ballot(promised)}
    match effects.messages[0].message if effects.messages else None:
        case Rejected():
            return Text("Acceptor {node} rejects ballot {ballot}, because it has promised {promised}.", **words)
        case Promise(accepted=Proposal(value=value)):
            return Text(
                "Acceptor {node} promises to reject ballots below {ballot}, and reports that it accepted {value}.",
                value=value.decode(),
                **words,
            )
        case Promise():
            return Text("Acceptor {node} promises to reject ballots below {ballot}.", **words)
        case Accepted(value=value) if request.ballot < promised:
            return Text(
                "Acceptor {node} accepts {value} in ballot {ballot}, although it has agreed to ballot {promised}.",
                value=value.decode(),
                **words,
            )
        case Accepted(value=value):
            return Text(
                "Acceptor {node} accepts {value}, because it has promised no ballot above {ballot}.",
                value=value.decode(),
                **words,
            )
    return Text("Acceptor {node} does not respond to ballot {ballot}.", **words)


def _label(message: Message) -> str:
    assert isinstance(message, Prepare | Promise | Accept | Accepted | Rejected)
    label = f"{type(message).__name__} {_format_ballot(message.ballot)}"
    if isinstance(message, Promise) and message.accepted is not None:
        return f"{label} ({_format_ballot(message.accepted.ballot)} {message.accepted.value.decode()})"
    return f"{label} {message.value.decode()}" if isinstance(message, Accept | Accepted) else label


def _kind(message: Message) -> MessageKind:
    if isinstance(message, Rejected):
        return "rejection"
    return "request" if isinstance(message, Prepare | Accept) else "response"


def _format_ballot(ballot: Ballot) -> str:
    return f"{ballot.round}.{ballot.node}"


PAXOS: Final = LabProtocol(
    "paxos",
    Text("Single-decree Paxos"),
    Text(
        "Nodes may crash and restart, and messages may be lost, delayed or duplicated. "
        "The nodes choose one value, for which they need a majority."
    ),
    SingleDecreePaxos,
    (ADOPT_VALUE, KEEP_PROMISE),
    {
        "agreement": Text(
            "Two majorities have accepted different values. Both values are chosen, so the nodes can disagree forever."
        ),
        "validity": Text("The result is not a value that a client proposed and a majority accepted."),
    },
)
