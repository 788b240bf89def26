"""The simulated TCP network, in which packet loss and partitions delay a connection's bytes but never reorder them.

The model is TCP, not individual packets: within a connection, bytes arrive in order and exactly once, or the connection
ends. A lost packet therefore appears as a retransmission delay that blocks everything after it, and a cut link holds
back all data until it is healed. Consensus must also survive the loss, duplication and reordering of whole messages.
Those faults are injected at the receiving replica (`quorate.simulation.invariants.observer`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final, TypeAlias

if TYPE_CHECKING:
    from quorate.simulation.runtime.machine import Machine
    from quorate.simulation.runtime.scheduler import Simulation
    from quorate.simulation.runtime.server import SimulatedServer
    from quorate.simulation.runtime.sockets import SimulatedTransport

Address: TypeAlias = tuple[str, int]

DEFAULT_DELAY_S: Final = (1e-4, 1e-3)
RETRANSMISSION_TIMEOUT_S = 0.2
"""Linux's minimum retransmission timeout. It doubles with each further loss of the same packet."""
MAX_LOSSES = 6


@dataclass(slots=True)
class LinkState:
    """The latency and the active faults of a one-way link between two simulated hosts."""

    cuts: int = 0
    """Number of active faults that block the link. Faults can overlap."""
    loss: float = 0.0
    """Probability that a packet is lost and retransmitted."""
    delay_factor: float = 1.0
    delay_s: tuple[float, float] = DEFAULT_DELAY_S
    """Minimum and maximum latency without faults, which models the distance between the hosts."""
    bytes_per_s: int = 0
    """The bandwidth of each connection, or 0 for no limit."""


class Network:
    """The simulated network: one-way links between hosts, and the servers that listen on them.

    A link without an entry in `links` is healthy and has a latency of `DEFAULT_DELAY_S`.
    """

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.random = Random(f"{simulation.seed}/network")
        self.listeners: dict[Address, SimulatedServer] = {}
        self.links: dict[tuple[str, str], LinkState] = {}
        self.partial_read_rate = 0.0
        """Probability that a read returns only part of the data that has arrived."""
        self.describe: Callable[[Address, Address, bytes], str] | None = None
        """Returns a short trace label for the bytes sent from one address to another."""
        self.on_send: Callable[[Address, Address, int], None] | None = None
        """Called with the source, the destination and the number of bytes for each send."""
        self.on_listening: Callable[[Address], None] | None = None
        """Called when a server starts to accept connections at an address."""
        self.connections_reset = 0
        self._half_open: dict[str, list[SimulatedTransport]] = {}
        """For each host that lost power, the remote ends of its connections, which have not noticed yet."""

    def link(self, source: str, target: str) -> LinkState:
        """Return the mutable state of the link from `source` to `target`, creating it if necessary."""
        return self.links.setdefault((source, target), LinkState())

    # --- links -----------------------------------------------------------------------------------------

    def cut(self, source: str, target: str) -> None:
        """Block all data from `source` to `target` until `heal` has been called once for each cut."""
        self.link(source, target).cuts += 1

    def heal(self, source: str, target: str) -> None:
        """Undo one `cut`. If no cut remains, deliver the data that the link held back."""
        link = self.link(source, target)
        assert link.cuts > 0, f"the link from {source} to {target} is not cut"
        link.cuts -= 1
        machine = self._simulation.machines.get(target)
        if link.cuts == 0 and machine is not None:
            for transport in list(machine.transports):
                if transport.remote[0] == source:
                    transport.retransmit()

    def is_open(self, source: str, target: str) -> bool:
        link = self.links.get((source, target))
        return link is None or link.cuts == 0

    def is_open_both_ways(self, host: str, other_host: str) -> bool:
        return self.is_open(host, other_host) and self.is_open(other_host, host)

    def sample_delay_s(self, source: str, target: str) -> float:
        """Return a random latency for one packet, including retransmissions."""
        link = self.links.get((source, target))
        min_s, max_s = DEFAULT_DELAY_S if link is None else link.delay_s
        delay_s = min_s + (max_s - min_s) * self.random.random()
        if link is not None:
            delay_s *= link.delay_factor
            if link.loss:
                losses = 0
                while losses < MAX_LOSSES and self.random.random() < link.loss:
                    delay_s += RETRANSMISSION_TIMEOUT_S * (1 << losses)
                    losses += 1
        return delay_s

    # --- connections -------------------------------------------------------------------------

    def reset(self, host: str, other_host: str) -> int:
        """Reset all connections between two hosts, dropping the data in flight, and return their number."""
        machine = self._simulation.machines.get(host)
        if machine is None:
            return 0
        transports = [transport for transport in machine.transports if transport.remote[0] == other_host]
        for transport in transports:
            transport.reset_connection()
        self.connections_reset += len(transports)
        return len(transports)

    def on_killed(self, machine: Machine, *, silent: bool) -> None:
        """Remove a killed machine's servers and end its connections. If `silent`, the peers do not notice yet."""
        self.listeners = {
            address: server for address, server in self.listeners.items() if server.machine is not machine
        }
        for transport in machine.transports:
            if silent:
                self._half_open.setdefault(machine.host, []).append(transport.peer)
            else:
                transport.peer.on_peer_killed(transport)

    def on_booted(self, host: str) -> None:
        """Make a rebooted host respond with a reset to data on the connections of its previous incarnation."""
        for transport in self._half_open.pop(host, []):
            transport.probe()
