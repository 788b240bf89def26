"""The simulated network profiles and the consensus protocol variants that `quorate compare` benchmarks.

A profile specifies where the nodes are and the delays between them. Each client is at the same site as its node.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TypeAlias

from quorate.consensus.api.quorums import FlexibleQuorum
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.paxos import flexible
from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.protocols import quorum_sizes

DelayRange: TypeAlias = tuple[float, float]
"""The minimum and maximum of a delay in seconds. Each occurrence takes a new random value in this range."""

LOCAL_DELAY_S: DelayRange = (50e-6, 150e-6)
FAST_SYNC_S: DelayRange = (50e-6, 300e-6)
"""The duration of an fsync on a good local disk."""


@dataclass(frozen=True, slots=True)
class NetworkProfile:
    """The delays, packet loss and disk speeds of a simulated deployment. Nodes are assigned to `sites` round-robin."""

    name: str
    title: str
    description: str
    sites: tuple[str, ...]
    one_way_s: Mapping[tuple[int, int], DelayRange] = field(default_factory=dict)
    """One-way delay for each pair of indexes into `sites`, with the lower index first."""
    same_site_s: DelayRange = LOCAL_DELAY_S
    loss: float = 0.0
    """Fraction of the packets between two nodes that are lost and retransmitted by TCP."""
    sync_s: DelayRange = FAST_SYNC_S
    slow_delay_factor: float = 1.0
    """Multiplies the delay of messages to and from the last node."""
    slow_sync_s: DelayRange | None = None
    """The fsync duration of the last node, if it is slow."""

    def site_of(self, node: int) -> int:
        return node % len(self.sites)

    def delay_s(self, node: int, other: int) -> DelayRange:
        """Return the range of the one-way delay between the sites of two nodes."""
        first, second = sorted((self.site_of(node), self.site_of(other)))
        return self.same_site_s if first == second else self.one_way_s[first, second]


RACK = NetworkProfile("rack", "one rack", "all nodes in one rack: 0.2 ms round trip", ("rack",))
ZONES = NetworkProfile(
    "zones",
    "three zones",
    "three data centers in one region: 1.2 ms round trip between them",
    ("zone a", "zone b", "zone c"),
    {(0, 1): (0.5e-3, 0.7e-3), (1, 2): (0.5e-3, 0.7e-3), (0, 2): (0.5e-3, 0.7e-3)},
)
CONTINENTS = NetworkProfile(
    "continents",
    "three continents",
    "round trips of 85 ms between Europe and America, 165 ms between America and Asia, 230 ms between Europe and Asia",
    ("Europe", "America", "Asia"),
    {(0, 1): (40e-3, 45e-3), (1, 2): (80e-3, 85e-3), (0, 2): (112e-3, 118e-3)},
)
SLOW_NODE = NetworkProfile(
    "slow-node",
    "one slow node",
    "one rack; the last node's messages take ten times as long, and its syncs 20 to 40 ms",
    ("rack",),
    slow_delay_factor=10.0,
    slow_sync_s=(20e-3, 40e-3),
)
LOSSY = NetworkProfile(
    "lossy",
    "lossy links",
    "three zones with 1% packet loss between nodes; TCP retransmits after 0.2 s",
    ZONES.sites,
    ZONES.one_way_s,
    loss=0.01,
)
PROFILES: Mapping[str, NetworkProfile] = MappingProxyType(
    {profile.name: profile for profile in (RACK, ZONES, CONTINENTS, SLOW_NODE, LOSSY)}
)

STEPS = NetworkProfile(
    "steps",
    "steps",
    "every message takes exactly 50 ms one way; disks and client links take no time, so latency counts message steps",
    ("everywhere",),
    same_site_s=(0.05, 0.05),
    sync_s=(0.0, 0.0),
)
"""An artificial network in which a latency translates directly into a number of round trips."""


@dataclass(frozen=True, slots=True)
class ProtocolVariant:
    """A consensus protocol to benchmark, with either majority quorums or custom quorum sizes."""

    name: str
    protocol: str
    is_flexible: bool = False
    """Whether the quorum sizes are derived from the number of nodes."""
    explicit_sizes: tuple[int, int] | None = None
    """The phase 1 and phase 2 quorum sizes. Ignored if `is_flexible` is set."""

    def sizes(self, nodes: int) -> tuple[int, int] | None:
        """Return the phase 1 and phase 2 quorum sizes, or `None` for majority quorums.

        The flexible variant uses one less than a majority for phase 2, and the smallest safe size for phase 1.
        """
        if not self.is_flexible:
            return self.explicit_sizes
        phase2_size = max(1, nodes // 2)
        return nodes + 1 - phase2_size, phase2_size

    def validation_error(self, nodes: int) -> str | None:
        """Return the reason that the quorum sizes are invalid for this cluster size, or `None` if they are valid."""
        sizes = self.sizes(nodes)
        try:
            if sizes is not None:
                FlexibleQuorum(tuple(range(nodes)), *sizes)
        except ValueError as error:
            return str(error)
        return None

    def title(self, nodes: int) -> str:
        """Return the display name, which is also a valid value for a node's `protocol` setting."""
        sizes = self.sizes(nodes)
        return self.protocol if sizes is None else f"{self.protocol}:{sizes[0]}+{sizes[1]}"

    def build(self, nodes: int) -> ConsensusProtocol:
        """Return the protocol for a cluster of this size. Check `validation_error` first."""
        sizes = self.sizes(nodes)
        return PROTOCOLS[self.protocol] if sizes is None else flexible(*sizes)


VARIANTS: Mapping[str, ProtocolVariant] = MappingProxyType(
    {
        variant.name: variant
        for variant in (
            ProtocolVariant("raft", "raft"),
            ProtocolVariant("paxos", "paxos"),
            ProtocolVariant("zab", "zab"),
            ProtocolVariant("flexible", "paxos", is_flexible=True),
        )
    }
)
"""The named variants that `--protocol` accepts. It also accepts sizes, such as `paxos:4+2` (see `parse_variant`)."""


def parse_variant(name: str) -> ProtocolVariant:
    """Return the variant for a name in `VARIANTS`, or for Paxos with explicit quorum sizes, such as `paxos:4+2`.

    Raises:
        KeyError: The name is unknown.
    """
    sizes = quorum_sizes(name)
    return VARIANTS[name] if sizes is None else ProtocolVariant(name, name.partition(":")[0], explicit_sizes=sizes)
