"""What watches a group: the invariants of every protocol, and those of the one that it runs on."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, Protocol, TypeAlias

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import Effects, Event, NodeId, Status
from quorate.consensus.paxos import quorums_of_size
from quorate.node.config.protocols import quorum_sizes
from quorate.simulation.invariants.common import GroupInvariants
from quorate.simulation.invariants.paxos import EXERCISED as PAXOS_COUNTS
from quorate.simulation.invariants.paxos import PaxosInvariants
from quorate.simulation.invariants.paxos_common import PaxosGroup
from quorate.simulation.invariants.raft import RaftInvariants
from quorate.simulation.invariants.zab import EXERCISED as ZAB_COUNTS
from quorate.simulation.invariants.zab import ZabInvariants

CLOCK_SLACK_S: Final = 0.002
"""A simulated clock goes at half the true speed or faster."""

LOG_COUNTS: Final = ("truncations", "tails cut for snapshots")
"""Of logs without holes."""
OWN_COVERAGE: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {"raft": (*LOG_COUNTS, "hand-overs"), "paxos": PAXOS_COUNTS, "zab": (*LOG_COUNTS, *ZAB_COUNTS)}
)
"""What a campaign must exercise of a protocol on which some group runs."""


class OwnInvariants(Protocol):
    """What one protocol owes beyond what every protocol does."""

    @property
    def counts(self) -> Mapping[str, int]:
        """What a run has exercised of that protocol alone, in its own words."""
        ...

    def stepped(self, node: NodeId, event: Event, effects: Effects, status: Callable[[], Status]) -> None: ...


Watch: TypeAlias = tuple[GroupInvariants, OwnInvariants]


def watch(protocol_name: str, voters: Sequence[NodeId]) -> Watch:
    """All that watches one group with these first voters."""
    if protocol_name == "raft":
        group = GroupInvariants(voters, CLOCK_SLACK_S)
        return group, RaftInvariants(group)
    if protocol_name == "zab":
        group = GroupInvariants(voters, CLOCK_SLACK_S)
        return group, ZabInvariants(group)
    sizes = quorum_sizes(protocol_name)
    paxos = PaxosGroup(voters, CLOCK_SLACK_S, Configuration.quorum if sizes is None else quorums_of_size(*sizes))
    return paxos, PaxosInvariants(paxos)
