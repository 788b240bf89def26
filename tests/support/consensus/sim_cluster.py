"""An in-memory cluster of replicas in which the test controls the network, the disks and the clock.

Nothing happens automatically. Messages stay in `network` until they are delivered or dropped. Records stay in a
server's `unsynced` queue until they are persisted or lost in a crash. The clock moves only when the test advances it.
Every step of every replica is passed to the `step_observers`, which check or record it. This module works with any
consensus protocol.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeAlias

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import NO_CONFIGURATION
from quorate.consensus.api.records import CompactedThrough, Entry, Record, RecoveredState
from quorate.consensus.api.replica import (
    Compacted,
    ConsensusProtocol,
    Effects,
    Event,
    Message,
    NodeId,
    Persisted,
    Receive,
    Replica,
    ReplicaConfig,
    Role,
    Send,
    SnapshotReceived,
    SnapshotSent,
    Tick,
)
from quorate.simulation.invariants.durable_log import LogModel


@dataclass(frozen=True, slots=True)
class PendingWrite:
    """The records of one step, and the messages that may be sent only once those records are durable."""

    ticket: int
    records: tuple[Record, ...]
    messages: tuple[Send, ...]


@dataclass(frozen=True, slots=True)
class Envelope:
    """A message in flight."""

    sender: NodeId
    to: NodeId
    message: Message
    incarnation: str
    """The sender's incarnation when it sent the message."""


@dataclass(frozen=True, slots=True)
class SnapshotTransfer:
    """A snapshot in flight."""

    sender: NodeId
    to: NodeId
    term: int
    compacted: CompactedThrough


@dataclass
class Server:
    """One node: its replica while it is running, and the state that survives a crash."""

    config: ReplicaConfig
    random: RandomSource
    durable: LogModel
    written: LogModel
    """The log as it will be once all unsynced records are durable."""
    snapshots: dict[int, tuple[Entry, ...]]
    """The applied entries that each snapshot covers, by snapshot index."""
    replica: Replica | None = None
    unsynced: deque[PendingWrite] = field(default_factory=deque)
    applied: list[Entry] = field(default_factory=list)
    """The state machine, modeled as the list of all applied entries, starting at index 1."""

    def running(self) -> Replica:
        assert self.replica is not None, f"server {self.config.node_id} is down"
        return self.replica


StepObserver: TypeAlias = Callable[[Server, Event, Effects], None]
"""Called after each step, before its effects are executed."""


SendObserver: TypeAlias = Callable[[Server, Send], None]
"""Called when a message actually leaves its server."""


RestartObserver: TypeAlias = Callable[[Server, RecoveredState], None]
"""Called when a server restarts, before its first step."""


class SimCluster:
    """A group of servers that share one clock."""

    def __init__(
        self,
        protocol: ConsensusProtocol,
        configs: Sequence[ReplicaConfig],
        random_for: Callable[[NodeId], RandomSource],
        recovered: dict[NodeId, RecoveredState] | None = None,
    ) -> None:
        self.protocol = protocol
        self.now_ms = 0
        self.network: list[Envelope] = []
        self.transfers: list[SnapshotTransfer] = []
        self.step_observers: list[StepObserver] = []
        self.send_observers: list[SendObserver] = []
        self.restart_observers: list[RestartObserver] = []
        self.servers: dict[NodeId, Server] = {}
        for config in configs:
            initial_state = (recovered or {}).get(config.node_id, RecoveredState())
            self.servers[config.node_id] = Server(
                config=config,
                random=random_for(config.node_id),
                durable=LogModel(initial_state),
                written=LogModel(initial_state),
                snapshots={0: ()},
            )
            self.restart(config.node_id)

    # --- operations on one server --------------------------------------------------------

    def step(self, node: NodeId, event: Event) -> Effects:
        """Pass an event to a running server, and execute the effects that do not wait for the disk."""
        server = self.servers[node]
        effects = server.running().step(event, self.now_ms)
        for record in effects.records:
            server.written.write(record)
        for observer in self.step_observers:
            observer(server, event, effects)
        self._send(server, effects.messages)
        if effects.ticket:
            server.unsynced.append(
                PendingWrite(effects.ticket, tuple(effects.records), tuple(effects.messages_after_persist))
            )
        if effects.install is not None:
            server.applied = list(server.snapshots[effects.install.index])
        server.applied.extend(effects.committed)
        for request in effects.snapshots:
            self.transfers.append(SnapshotTransfer(node, request.to, request.term, server.written.compacted))
        return effects

    def _send(self, server: Server, sends: Sequence[Send]) -> None:
        for send in sends:
            for observer in self.send_observers:
                observer(server, send)
            config = server.config
            self.network.append(Envelope(config.node_id, send.to, send.message, config.incarnation))

    def persist(self, node: NodeId, sync_ms: int = 0) -> None:
        """Make the server's oldest pending write durable, and report that this took `sync_ms`."""
        server = self.servers[node]
        batch = server.unsynced.popleft()
        for record in batch.records:
            server.durable.write(record)
        self._send(server, batch.messages)
        self.step(node, Persisted(batch.ticket, sync_ms))

    def crash(self, node: NodeId, surviving_records: int = 0) -> None:
        """Stop a server immediately. Only its first `surviving_records` unsynced records reach the disk."""
        server = self.servers[node]
        assert server.replica is not None
        unsynced = [record for batch in server.unsynced for record in batch.records]
        for record in unsynced[:surviving_records]:
            server.durable.write(record)
        server.replica = None
        server.unsynced.clear()
        self.transfers = [transfer for transfer in self.transfers if transfer.sender != node]

    def restart(self, node: NodeId) -> None:
        """Start a server from its durable state."""
        server = self.servers[node]
        assert server.replica is None
        recovered = server.durable.recover()
        for observer in self.restart_observers:
            observer(server, recovered)
        server.written = LogModel(recovered)
        server.applied = list(server.snapshots[recovered.compacted.index])
        server.replica = self.protocol.build(server.config, recovered, server.random, self.now_ms)

    def wipe(self, node: NodeId) -> None:
        """Erase the data directory of a stopped server, so that it restarts empty and with a new incarnation.

        Messages in flight to the old incarnation are dropped. Messages that it sent may still arrive.
        """
        server = self.servers[node]
        assert server.replica is None
        self.network = [envelope for envelope in self.network if envelope.to != node]
        self.transfers = [transfer for transfer in self.transfers if transfer.to != node]
        server.config = replace(
            server.config, initial_configuration=NO_CONFIGURATION, incarnation=server.config.incarnation + "'"
        )
        server.durable = LogModel(RecoveredState())
        server.snapshots = {0: ()}

    def compact(self, node: NodeId, index: int) -> None:
        """Make a server take a snapshot of its state machine as of `index`."""
        server = self.servers[node]
        assert index <= len(server.applied), (index, len(server.applied))
        server.snapshots[index] = tuple(server.applied[:index])
        self.step(node, Compacted(index, server.applied[index - 1].term if index else 0))

    # --- message and snapshot delivery ---------------------------------------------------

    def deliver(self, envelope: Envelope) -> None:
        """Deliver a message without removing it from `network`. The caller removes it, or delivers it again."""
        if self.servers[envelope.to].replica is not None:
            self.step(envelope.to, Receive(envelope.sender, envelope.message, envelope.incarnation))

    def finish_transfer(self, transfer: SnapshotTransfer, arrives: bool = True) -> None:
        """Complete a snapshot transfer or let it fail, and report the result to the sender."""
        self.transfers.remove(transfer)
        receiver = self.servers[transfer.to]
        arrives = arrives and receiver.replica is not None
        index = transfer.compacted.index
        if arrives:
            receiver.snapshots[index] = self.servers[transfer.sender].snapshots[index]
            compacted = transfer.compacted
            event = SnapshotReceived(transfer.sender, transfer.term, index, compacted.term, compacted.configuration)
            self.step(transfer.to, event)
        self.step(transfer.sender, SnapshotSent(transfer.to, index if arrives else None))

    def tick(self, node: NodeId) -> None:
        """Advance the clock to the server's deadline, if that is in the future, and send the server a `Tick`."""
        self.now_ms = max(self.now_ms, self.servers[node].running().deadline_ms())
        self.step(node, Tick())

    # --- queries -------------------------------------------------------------------------

    def live_nodes(self) -> list[NodeId]:
        return [node for node, server in self.servers.items() if server.replica is not None]

    def leaders(self) -> list[NodeId]:
        """Return the leaders that are ready, in ascending order of term."""
        ready_leaders: list[tuple[int, NodeId]] = []
        for node in self.live_nodes():
            status = self.servers[node].running().status()
            if status.role is Role.LEADER and status.ready:
                ready_leaders.append((status.term, node))
        return [node for _, node in sorted(ready_leaders)]
