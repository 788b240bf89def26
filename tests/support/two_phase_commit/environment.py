"""An in-memory environment for two-phase commit: coordinator and participant hosts, and an unreliable network.

A *host* is an address with one log of durable records. It is either a single process or a replicated group. An
*instance* is a coordinator or participant that is running on a host. A process has at most one instance, but a group
may also have deposed leaders that have not noticed yet.

The records of an instance are queued until `sync` is called. A crash loses them, except for those that already reached
the disk (or the group). Records and messages are serialized, as they would be in production.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import msgspec

from quorate.lab.textbook.two_phase_commit.coordinator import Coordinator, CoordinatorConfig
from quorate.lab.textbook.two_phase_commit.effects import (
    Begin,
    BeginRejected,
    Effects,
    Event,
    Persisted,
    Receive,
    Send,
    Tick,
)
from quorate.lab.textbook.two_phase_commit.messages import Address, AnyMessage, Message, Outcome
from quorate.lab.textbook.two_phase_commit.participant import Participant, ParticipantConfig
from quorate.lab.textbook.two_phase_commit.records import AnyRecord
from quorate.lab.textbook.two_phase_commit.states import CoordinatorState, ParticipantState
from quorate.lab.textbook.two_phase_commit.table import IntegerTable
from quorate.simulation.runtime.violation import Violation

COORDINATOR = "coordinator"
CLIENT = "client"

State: TypeAlias = CoordinatorState | ParticipantState
Machine: TypeAlias = Coordinator | Participant


RECORD_DECODER: Final = msgspec.msgpack.Decoder[AnyRecord](AnyRecord)
MESSAGE_DECODER: Final = msgspec.msgpack.Decoder[AnyMessage](AnyMessage)


def require(condition: bool, check: str, text: str) -> None:
    """Raise a `Violation` of the property named `check`, described by `text`, unless `condition` holds."""
    if not condition:
        raise Violation(check, text)


@dataclass(slots=True)
class Instance:
    """A running coordinator or participant, with the effects that are waiting to become durable, oldest first."""

    machine: Machine
    unsynced: deque[Effects] = field(default_factory=deque)


class Host:
    """A process or replicated group that runs a coordinator or a participant."""

    def __init__(self, address: Address, is_group: bool, values: dict[str, int]) -> None:
        self.address = address
        self.is_group = is_group
        self.initial_values = values
        """The initial contents of a participant's table."""
        self.log: list[bytes] = []
        """The durable records that the state accepted, in order."""
        self.state = self.replay()
        """The result of applying `log`: a group's replicated state, or the state that a process would recover after a
        crash.
        """
        self.instances: list[Instance] = []

    def replay(self) -> State:
        state: State
        state = (
            CoordinatorState() if self.address == COORDINATOR else ParticipantState(IntegerTable(self.initial_values))
        )
        for data in self.log:
            assert state.apply(RECORD_DECODER.decode(data)), "the log contains a record that the state rejects"
        return state

    def write(self, data: bytes) -> bool:
        """Append a record to the log. Return `False` if the state rejects it."""
        if not self.state.apply(RECORD_DECODER.decode(data)):
            assert self.is_group, "only a group can reject a record, because a process has one instance at a time"
            return False
        self.log.append(data)
        return True

    def start(self, now_ms: int) -> Instance:
        """Start a new instance. In a group, the older instances keep running, unaware that they are deposed."""
        assert self.is_group or not self.instances
        state = self.replay()
        machine: Machine
        if isinstance(state, CoordinatorState):
            machine = Coordinator(CoordinatorConfig(COORDINATOR, vote_timeout_ms=1000), state, now_ms)
        else:
            machine = Participant(ParticipantConfig(self.address), state, now_ms)
        self.instances.append(Instance(machine))
        return self.instances[-1]

    @property
    def table(self) -> IntegerTable:
        """A participant's table, which contains its durably committed writes."""
        assert isinstance(self.state, ParticipantState) and isinstance(self.state.resource, IntegerTable)
        return self.state.resource


@dataclass(frozen=True, slots=True)
class Packet:
    """A serialized message in flight."""

    sender: Address
    to: Address
    data: bytes


class Environment:
    """All hosts, the packets in flight and the clock. The caller decides what happens next."""

    def __init__(self, tables: dict[Address, dict[str, int]], groups: frozenset[Address] = frozenset()) -> None:
        addresses = [COORDINATOR, *tables]
        self.hosts = {name: Host(name, name in groups, tables.get(name, {})) for name in addresses}
        self.packets: list[Packet] = []
        self.now_ms = 0
        self.outcomes: list[Outcome] = []
        """The outcomes that the client received, in order."""
        self.record_observers: list[Callable[[Address, AnyRecord], None]] = []
        """Called with each record that has become durable and was accepted."""
        self.fenced = 0
        """The number of instances that were stopped because one of their records was rejected."""
        for host in self.hosts.values():
            self.start(host)

    # --- single steps ----------------------------------------------------------------------

    def start(self, host: Host) -> Instance:
        instance = host.start(self.now_ms)
        self.step(host, instance, Tick())
        return instance

    def crash(self, host: Host, instance: Instance, surviving_records: int = 0) -> None:
        """Stop an instance immediately. Only its first `surviving_records` unsynced records become durable."""
        host.instances.remove(instance)
        for record in [record for effects in instance.unsynced for record in effects.records][:surviving_records]:
            if not self._write(host, record):
                break

    def step(self, host: Host, instance: Instance, event: Event) -> BeginRejected | None:
        effects = instance.machine.step(event, self.now_ms)
        self._send(host, effects.messages)
        if effects.ticket:
            instance.unsynced.append(effects)
        return effects.rejected

    def sync(self, host: Host, instance: Instance) -> None:
        """Persist the instance's oldest pending records.

        If one of them is rejected, the instance is fenced and stops.
        """
        effects = instance.unsynced.popleft()
        for record in effects.records:
            if not self._write(host, record):
                host.instances.remove(instance)
                self.fenced += 1
                return
        self._send(host, effects.messages_after_persist)
        self.step(host, instance, Persisted(effects.ticket))

    def deliver(
        self, packet: Packet, choose: Callable[[list[Instance]], Instance] = lambda instances: instances[-1]
    ) -> None:
        """Deliver a packet to the instance that `choose` picks as the leader, or drop it if the host has none."""
        message = MESSAGE_DECODER.decode(packet.data)
        if packet.to == CLIENT:
            assert isinstance(message, Outcome)
            self.outcomes.append(message)
            return
        host = self.hosts[packet.to]
        if host.instances:
            self.step(host, choose(host.instances), Receive(packet.sender, message))

    def tick(self, elapsed_ms: int) -> None:
        self.now_ms += elapsed_ms
        for host in self.hosts.values():
            for instance in list(host.instances):
                deadline_ms = instance.machine.deadline_ms()
                if deadline_ms is not None and deadline_ms <= self.now_ms:
                    self.step(host, instance, Tick())

    def begin(self, operations: dict[Address, bytes], instance: Instance | None = None) -> int:
        """Start a transaction on behalf of the client, and return its number."""
        host = self.hosts[COORDINATOR]
        instance = instance or host.instances[-1]
        assert isinstance(instance.machine, Coordinator)
        number = instance.machine.next_number
        rejection = self.step(host, instance, Begin(number, CLIENT, operations))
        assert rejection is None, rejection
        return number

    # --- multiple steps --------------------------------------------------------------------

    def settle(self, lost_to: Sequence[Address] = (), stuck: Sequence[Address] = ()) -> None:
        """Sync records and deliver packets in order, until nothing more can happen without advancing the clock.

        Args:
            lost_to: Addresses whose incoming packets are dropped.
            stuck: Hosts whose disks do not complete any writes.
        """
        for _ in range(10_000):
            running = [(host, instance) for host in self.hosts.values() for instance in host.instances]
            waiting = [
                (host, instance) for host, instance in running if instance.unsynced and host.address not in stuck
            ]
            for host, instance in waiting:
                self.sync(host, instance)
            packets, self.packets = self.packets, []
            for packet in packets:
                if packet.to not in lost_to:
                    self.deliver(packet)
            if not waiting and not packets:
                return
        raise Violation("termination", "the hosts never stop exchanging messages")

    def pass_time(self, duration_ms: int, lost_to: Sequence[Address] = (), stuck: Sequence[Address] = ()) -> None:
        for _ in range(duration_ms // 100):
            self.tick(100)
            self.settle(lost_to, stuck)

    def coordinator(self) -> Coordinator:
        machine = self.hosts[COORDINATOR].instances[-1].machine
        assert isinstance(machine, Coordinator)
        return machine

    def participant(self, name: Address) -> Participant:
        machine = self.hosts[name].instances[-1].machine
        assert isinstance(machine, Participant)
        return machine

    # --- internals -------------------------------------------------------------------------

    def _write(self, host: Host, record: AnyRecord) -> bool:
        if not host.write(msgspec.msgpack.encode(record)):
            return False
        for observer in self.record_observers:
            observer(host.address, record)
        return True

    def _send(self, host: Host, sends: list[Send]) -> None:
        for send in sends:
            assert isinstance(send.message, Message)
            self.packets.append(Packet(host.address, send.to, msgspec.msgpack.encode(send.message)))


def random_chooser(source: random.Random) -> Callable[[list[Instance]], Instance]:
    return lambda instances: instances[source.randrange(len(instances))]
