"""Creates the invariant checkers for a group: the common checker and the one for the group's consensus protocol."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, Protocol, TypeAlias

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import CompactedThrough
from quorate.consensus.api.replica import Effects, Event, NodeId, Status
from quorate.consensus.paxos import quorums_of_size
from quorate.node.config.protocols import quorum_sizes
from quorate.simulation.invariants.common import GroupInvariants
from quorate.simulation.invariants.paxos import COVERAGE_KEYS as PAXOS_COVERAGE_KEYS
from quorate.simulation.invariants.paxos import PaxosInvariants
from quorate.simulation.invariants.paxos_common import PaxosGroupInvariants
from quorate.simulation.invariants.raft import RaftInvariants
from quorate.simulation.invariants.zab import COVERAGE_KEYS as ZAB_COVERAGE_KEYS
from quorate.simulation.invariants.zab import ZabInvariants

CLOCK_SLACK_S: Final = 0.002
"""The longest true time that 1 ms on a node's clock can take. Simulated clocks run at half speed or faster."""

CONTIGUOUS_LOG_COVERAGE_KEYS: Final = ("truncations", "truncations by snapshot")
"""Coverage counters that apply only to protocols whose logs have no holes."""
PROTOCOL_COVERAGE_KEYS: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {
        "raft": (*CONTIGUOUS_LOG_COVERAGE_KEYS, "leadership transfers"),
        "paxos": PAXOS_COVERAGE_KEYS,
        "zab": (*CONTIGUOUS_LOG_COVERAGE_KEYS, *ZAB_COVERAGE_KEYS),
    }
)
"""For each protocol, the coverage counters that a campaign must hit if any group uses that protocol."""


class ProtocolInvariants(Protocol):
    """The interface of a checker for the safety invariants that are specific to one consensus protocol."""

    @property
    def counts(self) -> Mapping[str, int]:
        """The protocol-specific coverage counters of the run, by name."""
        ...

    def on_step(self, node: NodeId, event: Event, effects: Effects, status: Callable[[], Status]) -> None: ...


GroupCheckers: TypeAlias = tuple[GroupInvariants, ProtocolInvariants]


def create_checkers(
    protocol_name: str, voters: Sequence[NodeId], snapshot: CompactedThrough | None = None
) -> GroupCheckers:
    """Return the common and the protocol-specific checker for a group with these initial voters and first snapshot."""
    snapshot = snapshot or CompactedThrough(0, 0)
    if protocol_name in ("raft", "zab"):
        group = GroupInvariants(voters, CLOCK_SLACK_S)
        group.begin_after(snapshot)
        return group, RaftInvariants(group) if protocol_name == "raft" else ZabInvariants(group)
    sizes = quorum_sizes(protocol_name)
    paxos = PaxosGroupInvariants(
        voters, CLOCK_SLACK_S, Configuration.quorum if sizes is None else quorums_of_size(*sizes)
    )
    paxos.begin_after(snapshot)
    return paxos, PaxosInvariants(paxos)
