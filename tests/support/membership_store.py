"""Provides helpers that build cluster members and apply commands to a `ClusterStore`."""

from __future__ import annotations

from quorate.services.membership.commands import (
    AnyCommand,
    BindIncarnation,
    FormCluster,
    Member,
    VersionReached,
    encode,
)
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import ClusterStore, MembershipResult

GROUPS = [0, 1]
RECORDS = [GroupRecord(0, "cluster", "raft"), GroupRecord(1, "zookeeper", "zab")]


def address(node: int) -> str:
    return f"10.0.0.{node}:3181"


def voter(node: int) -> Member:
    return Member(node, address(node), f"10.0.0.{node}:4181", incarnation_of(node), voter=True)


def incarnation_of(node: int, number: int = 1) -> str:
    """Return the incarnation of a node's n-th data directory."""
    return f"{node:016x}{number:016x}"


class MembershipHarness:
    """Applies commands to a `ClusterStore` and checks their results."""

    def __init__(self, voters: int = 3, records: list[GroupRecord] = RECORDS) -> None:
        """Form a cluster of the nodes 1 to `voters`. With 0 voters, the cluster stays unformed."""
        self.store = ClusterStore()
        if voters:
            self.apply_ok(FormCluster("c" * 32, [voter(node) for node in range(1, voters + 1)], records))

    def apply(self, command: AnyCommand) -> MembershipResult:
        """Encode and apply a command, as the log would, and check that a rejected command changes nothing."""
        before = self.store.serialize()
        (result,) = self.store.apply([encode(command)], 0)
        assert result.version == self.store.version
        assert result.changed is (self.store.serialize() != before)
        assert not (result.problem and result.changed)
        return result

    def apply_ok(self, command: AnyCommand) -> int:
        """Apply a command that must succeed, and return the new membership version."""
        result = self.apply(command)
        assert result.problem is None
        return result.version

    def apply_rejected(self, command: AnyCommand) -> str:
        """Apply a command that must be rejected, and return the reason."""
        problem = self.apply(command).problem
        assert problem is not None
        return problem

    def bind_incarnation(self, node: int, number: int = 1) -> int:
        return self.apply_ok(BindIncarnation(node, incarnation_of(node, number), address(node), f"10.0.0.{node}:4181"))

    def settle(self) -> None:
        """Report that every group has reached the current membership version."""
        for group in self.store.groups:
            self.apply_ok(VersionReached(group, self.store.version))

    def apply_automatic_command(self) -> AnyCommand:
        """Apply the command that the leader would submit automatically, and let every group reach the new version."""
        command = self.store.next_automatic_command()
        assert command is not None
        self.apply_ok(command)
        self.settle()
        return command
