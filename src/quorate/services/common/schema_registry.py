"""The replicated record of the schemas of the user's code, and of the schema that each member runs.

The cluster group stores it without interpreting the schemas. The nodes decide what is compatible, and every change is a
compare-and-swap on `SchemaRegistry.version`. See `quorate.services.objects.schemas` for the protocol.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.objects.protocol.schema_parts import SchemaPart


class CodeRefusedError(Exception):
    """A local or single-member cluster has code that cannot read the stored data. `reason` says what to change."""

    HEADING: Final = "the object code is incompatible with the stored data:"

    def __init__(self, reason: str) -> None:
        super().__init__(f"{self.HEADING}\n{reason}")
        self.reason = reason


class SchemaRecord(msgspec.Struct, frozen=True, array_like=True):
    """One registered schema."""

    digest: str
    json: str


class Retirement(msgspec.Struct, frozen=True, array_like=True):
    """One node's attempt to retire parts of schemas. No other node changes the registry until it has ended."""

    node: int
    parts: tuple[SchemaPart, ...]
    timeout_ms: int
    """After this time, any node may cancel the attempt."""


class SchemaFence(msgspec.Struct, frozen=True, array_like=True):
    """The parts of schemas for which a shard rejects commits. A fence replaces any that has a lower version."""

    version: int = 0
    parts: tuple[SchemaPart, ...] = ()
    indexes: tuple[tuple[str, str], ...] = ()
    """The class name and id of each index that all members have. A shard rejects states without their entries."""


class RunSchema(msgspec.Struct, frozen=True, array_like=True, tag="RunSchema"):
    """Records the schema that a member runs, and completes the `Retirement` in progress, if there is one."""

    node: int
    digest: str
    """This is empty if the member runs no user code."""
    json: str = ""
    """If set, the schema is registered under the next number."""


class SetRetirement(msgspec.Struct, frozen=True, array_like=True, tag="SetRetirement"):
    """Begins a `Retirement`, or cancels the one in progress."""

    retirement: Retirement | None


SchemaChange: TypeAlias = RunSchema | SetRetirement


class SchemaRegistry(msgspec.Struct, frozen=True, array_like=True):
    """The schemas of the sharded service. Every change creates a new instance."""

    version: int = 0
    """Increases with every change, also if the service is disabled."""
    group: int = 0
    """The group of the service's first shard, or 0 if nothing is registered."""
    records: tuple[SchemaRecord, ...] = ()
    """The schemas in order of registration. The first has the number 1. A rollback repeats an earlier digest."""
    members: dict[int, str] = {}
    """The digest of the schema that each member runs, or ran when it went down."""
    retired: tuple[SchemaPart, ...] = ()
    """The parts that cannot be written. New code need not read them, unless they are `unconfirmed`."""
    retirement: Retirement | None = None
    unconfirmed: tuple[SchemaPart, ...] = ()
    """The retired parts whose data a recovery may have brought back. They must be retired again."""

    def number_of(self, digest: str) -> int:
        """Return the number under which a schema was last registered, or 0 if it never was."""
        return max([number for number, record in enumerate(self.records, 1) if record.digest == digest], default=0)

    def nodes_running(self, number: int) -> list[int]:
        """Return the members that run the schema with this number, or the same schema under another number."""
        return [node for node, digest in self.members.items() if digest == self.records[number - 1].digest]

    def fence(self) -> SchemaFence:
        """Return the parts for which every shard must reject commits."""
        return SchemaFence(self.version, (*self.retired, *(self.retirement.parts if self.retirement else ())))

    def with_change(self, group: int, change: SchemaChange) -> SchemaRegistry:
        """Return the next version."""
        changed = replace(self, version=self.version + 1, group=group)
        if isinstance(change, SetRetirement):
            return replace(changed, retirement=change.retirement)
        members = sorted({**self.members, change.node: change.digest}.items())
        confirmed = () if self.retirement is None else self.retirement.parts
        return replace(
            changed,
            records=(*self.records, SchemaRecord(change.digest, change.json)) if change.json else self.records,
            members={node: digest for node, digest in members if digest},
            retired=tuple(dict.fromkeys(self.fence().parts)),
            retirement=None,
            unconfirmed=tuple(part for part in self.unconfirmed if part not in confirmed),
        )

    def after_recovery(self) -> SchemaRegistry:
        """Return the next version after shards have gone back to an earlier state, which makes all scans obsolete."""
        return replace(self.with_change(self.group, SetRetirement(None)), unconfirmed=self.retired)

    def with_only_members(self, nodes: Collection[int]) -> SchemaRegistry:
        """Return a registry in which no other nodes run a schema."""
        members = {node: digest for node, digest in self.members.items() if node in nodes}
        return self if members == self.members else replace(self, version=self.version + 1, members=members)
