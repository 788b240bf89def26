"""An in-memory network, disks and hosts for running single-decree Paxos under its safety checker.

A `FaultModel`, either seeded or scripted, decides the delay of every message and write.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple, Protocol

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import Message, NodeId
from quorate.lab.interactive.checkers import ChosenValueChecker
from quorate.lab.textbook.single_decree_paxos import Acceptor, Learner, Proposer
from quorate.lab.textbook.single_decree_paxos.hard_state import decode_acceptor
from quorate.lab.textbook.single_decree_paxos.messages import (
    Accept,
    Accepted,
    Effects,
    Prepare,
    Promise,
    Rejected,
)

MAX_STRAGGLER_DELAY_MS: Final = 600


class Roles(NamedTuple):
    """The role implementations that run on the hosts. A mutant replaces one of them."""

    proposer: type[Proposer] = Proposer
    acceptor: type[Acceptor] = Acceptor
    learner: type[Learner] = Learner
    sends_after_persist: bool = True


CORRECT_ROLES: Final = Roles()


class FaultModel(Protocol):
    """Decides how messages are delayed, duplicated or lost, and how long writes take."""

    def delivery_delays_ms(self, sender: NodeId, to: NodeId, message: Message) -> list[int]:
        """Return the delay of each copy of the message, or an empty list if it is lost."""
        ...

    def write_ms(self) -> int: ...


@dataclass(slots=True)
class Process:
    """The volatile state of a host between a start and the next crash."""

    learner: Learner
    acceptor: Acceptor | None
    proposer: Proposer | None
    pending_writes: deque[tuple[str, Effects]] = field(default_factory=deque)
    """The (role, effects) pairs that are waiting for the disk, oldest first."""
    disk_idle_ms: int = 0


@dataclass(slots=True)
class Host:
    """A machine whose durable state survives crashes of its process."""

    node: NodeId
    durable: dict[str, bytes] = field(default_factory=dict)
    starts: int = 0
    process: Process | None = None
    has_learned: bool = False


class Environment:
    """A discrete-event simulation of hosts that run an acceptor, a proposer and a learner, or all three.

    A proposer proposes a new, unique value each time it starts: a1 is the first value of node 1, and b2 is the second
    value of node 2.
    """

    def __init__(
        self,
        acceptors: tuple[NodeId, ...],
        proposers: Mapping[NodeId, int],
        faults: FaultModel,
        random: RandomSource,
        roles: Roles = CORRECT_ROLES,
    ) -> None:
        """Create the hosts. `proposers` maps each proposer to the time of its first start, in milliseconds."""
        self.now_ms = 0
        self.faults = faults
        self.checker = ChosenValueChecker(Majority(acceptors))
        self.delivered = 0
        self.after_write: Callable[[NodeId], None] = lambda node: None
        """Called once a state is durable and its messages are sent, which is when a crash is most likely to expose a
        bug.
        """
        self._acceptors = Majority(acceptors)
        self._proposers = proposers
        self._random = random
        self._roles = roles
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._sequence = 0
        self.hosts = {node: Host(node) for node in sorted({*acceptors, *proposers})}
        for node in self.hosts:
            self.after(proposers.get(node, 0), lambda node=node: self.start(node))  # type: ignore[misc]

    # --- time --------------------------------------------------------------------------------

    def after(self, delay_ms: int, action: Callable[[], None]) -> None:
        self._sequence += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._sequence, action))

    def run(self, until_ms: int, stop_when: Callable[[], bool] = lambda: False) -> None:
        while self._events and self._events[0][0] <= until_ms and not stop_when():
            self.now_ms, _, action = heapq.heappop(self._events)
            action()

    # --- hosts -------------------------------------------------------------------------------

    def start(self, node: NodeId) -> None:
        host = self.hosts[node]
        if host.process is not None:
            return
        host.starts += 1
        host.has_learned = False
        acceptor = proposer = None
        if node in self._acceptors.members:
            acceptor = self._roles.acceptor(tuple(self._proposers), host.durable.get("acceptor"))
        if node in self._proposers:
            proposer = self._roles.proposer(node, self._acceptors, self._random, host.durable.get("proposer"))
        host.process = Process(self._roles.learner(self._acceptors), acceptor, proposer)
        if proposer is not None:
            value = f"{chr(ord('a') + node - 1)}{host.starts}".encode()
            self.checker.proposed.add(value)
            self._execute_effects(host, "proposer", proposer.propose(value, self.now_ms))

    def crash(self, node: NodeId, finished_writes: int = 0) -> None:
        """Crash a host.

        The first `finished_writes` pending writes still reach the disk, but no pending message is sent.
        """
        host = self.hosts[node]
        if host.process is not None:
            for role, effects in list(host.process.pending_writes)[:finished_writes]:
                self._persist(host, role, effects)
            host.process = None

    def have_all_learned(self) -> bool:
        return all(host.has_learned for host in self.hosts.values() if host.node in self._proposers)

    # --- effects: persist first, then send -----------------------------------------------------

    def _execute_effects(self, host: Host, role: str, effects: Effects) -> None:
        process = host.process
        assert process is not None
        if role == "proposer" and process.proposer is not None and process.proposer.deadline_ms is not None:
            self.after(process.proposer.deadline_ms - self.now_ms, lambda: self._tick(host, process))
        if not self._roles.sends_after_persist:
            self._send(host, effects)
            effects = Effects(effects.state)
        process.pending_writes.append((role, effects))
        if effects.state is not None:
            process.disk_idle_ms = max(process.disk_idle_ms, self.now_ms) + self.faults.write_ms()
        if process.disk_idle_ms <= self.now_ms:
            self._finish_write(host, process)
        else:
            self.after(process.disk_idle_ms - self.now_ms, lambda: self._finish_write(host, process))

    def _finish_write(self, host: Host, process: Process) -> None:
        if host.process is process:
            role, effects = process.pending_writes.popleft()
            self._persist(host, role, effects)
            self._send(host, effects)
            if effects.state is not None:
                self.after_write(host.node)

    def _persist(self, host: Host, role: str, effects: Effects) -> None:
        if effects.state is None:
            return
        host.durable[role] = effects.state
        if role == "acceptor":
            _, accepted = decode_acceptor(effects.state)
            if accepted is not None:
                self.checker.on_accepted(host.node, accepted)

    def _send(self, host: Host, effects: Effects) -> None:
        for send in effects.messages:
            for delay_ms in self.faults.delivery_delays_ms(host.node, send.to, send.message):
                self.after(delay_ms, self._make_delivery(host.node, send.to, send.message))

    # --- events ------------------------------------------------------------------------------

    def _make_delivery(self, sender: NodeId, to: NodeId, message: Message) -> Callable[[], None]:
        def deliver() -> None:
            host = self.hosts[to]
            if host.process is not None:
                self.delivered += 1
                self._receive(host, host.process, sender, message)

        return deliver

    def _receive(self, host: Host, process: Process, sender: NodeId, message: Message) -> None:
        if isinstance(message, Accepted):
            process.learner.receive(sender, message)
            if process.learner.chosen is not None and not host.has_learned:
                host.has_learned = True
                self.checker.on_learned(host.node, process.learner.chosen)
                if process.proposer is not None:
                    process.proposer.stop()
        elif isinstance(message, Prepare | Accept):
            if process.acceptor is not None:
                self._execute_effects(host, "acceptor", process.acceptor.receive(sender, message))
        elif isinstance(message, Promise | Rejected) and process.proposer is not None:
            self._execute_effects(host, "proposer", process.proposer.receive(sender, message, self.now_ms))

    def _tick(self, host: Host, process: Process) -> None:
        if host.process is process and process.proposer is not None:
            deadline_ms = process.proposer.deadline_ms
            if deadline_ms is not None and deadline_ms <= self.now_ms:
                self._execute_effects(host, "proposer", process.proposer.tick(self.now_ms))


@dataclass(slots=True)
class RandomFaults:
    """A fault model that injects each fault at random, with the given probabilities."""

    random: Random
    loss: float = 0.0
    duplication: float = 0.0
    straggling: float = 0.0
    """The probability that a message is delayed so long that almost all others overtake it."""
    max_delay_ms: int = 10
    max_write_ms: int = 5

    def delivery_delays_ms(self, sender: NodeId, to: NodeId, message: Message) -> list[int]:
        if self.random.random() < self.loss:
            return []
        count = 2 if self.random.random() < self.duplication else 1
        return [self._delay_ms() for _ in range(count)]

    def _delay_ms(self) -> int:
        straggles = self.random.random() < self.straggling
        return self.random.randint(1, MAX_STRAGGLER_DELAY_MS if straggles else self.max_delay_ms)

    def write_ms(self) -> int:
        return self.random.randint(0, self.max_write_ms)
