"""Encodes a Paxos ballot, the pair (round, node), as one integer that shared code can treat as a term.

The low nine decimal digits hold the node ID, so 4000000002 is node 2's ballot in round 4. Two nodes can therefore never
use the same ballot, even if they know nothing of each other, and a higher round always gives a higher ballot (Paxos
Made Simple, section 2.5: "different proposers choose their numbers from disjoint sets of numbers").
"""

from __future__ import annotations

from typing import Final

from quorate.consensus.api.replica import NodeId

NODE_ID_LIMIT: Final = 1_000_000_000
"""The exclusive upper bound on node IDs in any cluster. It leaves room for four billion rounds."""


def make_ballot(round_number: int, node: NodeId) -> int:
    assert 0 <= node < NODE_ID_LIMIT, node
    return round_number * NODE_ID_LIMIT + node


def owner_of(ballot: int) -> NodeId:
    """Return the only node that may propose under `ballot`."""
    return ballot % NODE_ID_LIMIT


def round_of(ballot: int) -> int:
    return ballot // NODE_ID_LIMIT


def describe_ballot(ballot: int) -> str:
    """Format a ballot for display as "ballot ROUND.NODE"."""
    return f"ballot {round_of(ballot)}.{owner_of(ballot)}"
