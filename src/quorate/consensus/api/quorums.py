"""Majority, joint and flexible quorum rules, which decide whether a set of nodes can elect a leader or commit.

The rules take node IDs instead of vote counts. A count cannot distinguish a duplicate message from a second voter, and
a single total is meaningless during joint consensus.

Paxos uses two quorums: the nodes whose promises a new leader needs (phase 1), and the nodes that must accept a value
(phase 2). Only quorums of *different* phases have to intersect (Howard, Malkhi and Spiegelman, "Flexible Paxos", OPODIS
2016). Each rule that a replica uses therefore has a `phase_1` and a `phase_2` attribute. The two differ only in
`FlexibleQuorum`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class Majority:
    """A quorum rule that requires more than half of `members`, so that any two quorums share a node."""

    members: tuple[int, ...]

    def __post_init__(self) -> None:
        if not self.members or len(set(self.members)) != len(self.members):
            raise ValueError(f"voters must be distinct and non-empty, got {self.members}")

    @property
    def phase_1(self) -> Majority:
        return self

    @property
    def phase_2(self) -> Majority:
        return self

    def is_quorum(self, nodes: Collection[int]) -> bool:
        """Return whether `nodes` form a quorum. IDs that are not members are ignored."""
        count = 0
        for member in self.members:
            if member in nodes:
                count += 1
        return 2 * count > len(self.members)

    def highest_quorum_value(self, values: Mapping[int, int]) -> int:
        """Return the largest `v` for which the members with `values[member] >= v` form a quorum.

        For example, given the match index of each member, this returns the highest index that a quorum has stored.
        `values` must contain every member. Other keys are ignored.
        """
        ascending = sorted([values[member] for member in self.members])
        return ascending[(len(ascending) - 1) // 2]


@dataclass(frozen=True, slots=True)
class Joint:
    """A quorum rule that requires majorities of both the old and the new voters (Raft thesis, section 4.3)."""

    old: Majority
    new: Majority

    @property
    def members(self) -> tuple[int, ...]:
        return tuple(sorted({*self.old.members, *self.new.members}))

    @property
    def phase_1(self) -> Joint:
        return self

    @property
    def phase_2(self) -> Joint:
        return self

    def is_quorum(self, nodes: Collection[int]) -> bool:
        return self.old.is_quorum(nodes) and self.new.is_quorum(nodes)

    def highest_quorum_value(self, values: Mapping[int, int]) -> int:
        return min(self.old.highest_quorum_value(values), self.new.highest_quorum_value(values))


@dataclass(frozen=True, slots=True)
class EmptyQuorum:
    """The quorum rule of a node that knows no voters. No set of nodes satisfies it."""

    members: tuple[int, ...] = ()

    @property
    def phase_1(self) -> EmptyQuorum:
        return self

    @property
    def phase_2(self) -> EmptyQuorum:
        return self

    def is_quorum(self, nodes: Collection[int]) -> bool:
        return False

    def highest_quorum_value(self, values: Mapping[int, int]) -> int:
        raise ValueError("a configuration without voters has no quorum value")


@dataclass(frozen=True, slots=True)
class ThresholdQuorum:
    """A quorum rule that requires any `size` of `members`.

    Two such quorums need not intersect. `FlexibleQuorum` creates them in pairs that do.
    """

    members: tuple[int, ...]
    size: int

    def is_quorum(self, nodes: Collection[int]) -> bool:
        count = 0
        for member in self.members:
            if member in nodes:
                count += 1
        return count >= self.size

    def highest_quorum_value(self, values: Mapping[int, int]) -> int:
        """Return the largest value that at least `size` members have reached."""
        descending = sorted([values[member] for member in self.members], reverse=True)
        return descending[self.size - 1]


@dataclass(frozen=True, slots=True)
class FlexibleQuorum:
    """A Flexible Paxos quorum rule: any `phase_1_size` members elect a leader and any `phase_2_size` choose a value.

    Raises:
        ValueError: The sizes are out of range, or so small that a leader could be elected by nodes that have all missed
            a chosen value.
    """

    members: tuple[int, ...]
    phase_1_size: int
    phase_2_size: int
    phase_1: ThresholdQuorum = field(init=False)
    phase_2: ThresholdQuorum = field(init=False)

    def __post_init__(self) -> None:
        members, total = self.members, len(self.members)
        if not members or len(set(members)) != total:
            raise ValueError(f"voters must be distinct and non-empty, got {members}")
        for phase, size in ((1, self.phase_1_size), (2, self.phase_2_size)):
            if not 1 <= size <= total:
                raise ValueError(f"a quorum for phase {phase} of {size} nodes is impossible with {total} voters")
        if self.phase_1_size + self.phase_2_size <= total:
            raise ValueError(
                f"quorums of {self.phase_1_size} nodes for phase 1 and {self.phase_2_size} for phase 2 may not "
                f"intersect among {total} voters, so a new leader could miss a chosen value: the two sizes must add "
                f"up to more than {total}"
            )
        object.__setattr__(self, "phase_1", ThresholdQuorum(members, self.phase_1_size))
        object.__setattr__(self, "phase_2", ThresholdQuorum(members, self.phase_2_size))


Quorum: TypeAlias = Majority | Joint | EmptyQuorum
PhasedQuorum: TypeAlias = Quorum | FlexibleQuorum
"""Any quorum rule that has a `phase_1` and a `phase_2`, as Paxos requires."""
