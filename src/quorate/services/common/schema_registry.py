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

AccessRule: TypeAlias = tuple[str, str]
"""A class, and an operation on it that clients may not use. See `Catalogue.disabled`."""

_FORMAT_22_RELEASE_CHARS: Final = 64
"""Only a command that was logged with format 22 has so long a release. That format did not recognize reverts."""


class CodeRefusedError(Exception):
    """A local or single-member cluster has code that cannot read the stored data. `reason` says what to change."""

    HEADING: Final = "the object code is incompatible with the stored data:"

    def __init__(self, reason: str) -> None:
        super().__init__(f"{self.HEADING}\n{reason}")
        self.reason = reason


class SchemaRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One registered schema."""

    digest: str
    json: str
    release: str
    """The release that introduced the schema. A rollback repeats it."""
    disabled: tuple[AccessRule, ...] = ()
    stranded: tuple[SchemaPart, ...] = ()
    """The parts with data that this schema cannot read, because newer code wrote it before a rollback."""

    @property
    def structure(self) -> str:
        """The part of the digest that ignores the defaults of parameters."""
        return self.digest.rpartition(".")[2]


class Retirement(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One node's attempt to retire parts and tighten access rules. No other node changes the registry meanwhile."""

    node: int
    parts: tuple[SchemaPart, ...]
    timeout_ms: int
    """After this time, any node may cancel the attempt."""
    disabled: tuple[AccessRule, ...] = ()


class SchemaFence(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The commits and the clients' operations that a shard rejects. A fence replaces any that has a lower version."""

    version: int = 0
    parts: tuple[SchemaPart, ...] = ()
    indexes: tuple[tuple[str, str], ...] = ()
    """The class name and id of each index that all members have. A shard rejects states without their entries."""
    disabled: tuple[AccessRule, ...] = ()
    """The access rules that a node with older code and a stale registry might not know."""

    def must_replace(self, logged: SchemaFence) -> bool:
        return self.version > logged.version and replace(logged, version=self.version) != self


class RunSchema(msgspec.Struct, frozen=True, array_like=True, tag="RunSchema", forbid_unknown_fields=True):
    """Records the schema that a member runs, and completes the `Retirement` in progress, if there is one."""

    node: int | None
    """None for an operator's rollback, which registers the schema without changing what any member runs."""
    release: str
    """A release with the last schema, or an empty string if the member runs no user code."""
    record: SchemaRecord | None = None
    """If set, the schema is registered under the next number."""
    stranded: tuple[SchemaPart, ...] | None = None
    """If set, this replaces `SchemaRegistry.stranded`."""


class SetRetirement(msgspec.Struct, frozen=True, array_like=True, tag="SetRetirement", forbid_unknown_fields=True):
    """Begins a `Retirement`, or cancels the one in progress."""

    retirement: Retirement | None


class ConfirmAccess(msgspec.Struct, frozen=True, array_like=True, tag="ConfirmAccess", forbid_unknown_fields=True):
    """Drops the access rules that only a rollback or a removal has kept in force."""


SchemaChange: TypeAlias = RunSchema | SetRetirement | ConfirmAccess


class SchemaRegistry(msgspec.Struct, frozen=True, array_like=True):
    """The schemas of the sharded service. Every change creates a new instance."""

    version: int = 0
    """Increases with every change, also if the service is disabled."""
    group: int = 0
    """The group of the service's first shard, or 0 if nothing is registered."""
    records: tuple[SchemaRecord, ...] = ()
    """The schemas in order of registration. The first has the number 1."""
    members: dict[int, int] = {}
    """The number of the schema that each member runs, or ran when it went down."""
    retired: tuple[SchemaPart, ...] = ()
    """The parts that cannot be written. New code need not read them, unless they are `unconfirmed`."""
    retirement: Retirement | None = None
    unconfirmed: tuple[SchemaPart, ...] = ()
    """The retired parts whose data a recovery may have brought back. They must be retired again."""
    is_code_awaited: bool = False
    """Whether an operator has registered the last schema, and no member has run it since."""
    disabled: tuple[AccessRule, ...] = ()
    """The access rules in force. They grow with each registration, and shrink when all members run the last schema."""
    held: tuple[AccessRule, ...] = ()
    """The rules that stay in force even then, until an operator confirms that they may be dropped."""
    rollback_number: int = 0
    """The number that an operator's last rollback has registered, or 0. It supersedes all lower ones."""
    releases: dict[str, int] = {}
    """The number of each release that a member has ever run. Successive releases with one schema share a number."""

    @property
    def stranded(self) -> tuple[SchemaPart, ...]:
        """The parts with data that the last schema cannot read."""
        return self.records[-1].stranded if self.records else ()

    def number_of(self, digest: str) -> int:
        """Return the number under which a schema was last registered, or 0 if it never was."""
        return max([number for number, record in enumerate(self.records, 1) if record.digest == digest], default=0)

    def is_last(self, digest: str) -> bool:
        return bool(self.records) and digest == self.records[-1].digest

    def nodes_running(self, number: int) -> list[int]:
        """Return the members that run the schema with this number, or the same schema under another number."""
        digest = self.records[number - 1].digest
        return [node for node, each in self.members.items() if self.records[each - 1].digest == digest]

    def is_older(self, number: int) -> bool:
        """Return whether a schema was introduced before the last one was, so that returning to it is a rollback."""
        releases = [record.release for record in self.records]
        return number > 0 and releases.index(releases[number - 1]) < releases.index(releases[-1])

    def has_successor(self, number: int, node: int) -> bool:
        """Return whether a member other than `node` runs a later schema, or an operator has ordered that one will."""
        is_running = any(each > number for member, each in self.members.items() if member != node)
        return 0 < number < len(self.records) and (is_running or (self.is_code_awaited and bool(self.members)))

    def declared_rules(self) -> set[AccessRule]:
        """Return the access rules of the last schema, and of all that members run."""
        return self._rules_of({*self.members.values(), len(self.records)} - {0})

    def _rules_of(self, numbers: Collection[int]) -> set[AccessRule]:
        return {rule for number in numbers for rule in self.records[number - 1].disabled}

    def fence(self) -> SchemaFence:
        """Return the fence that every shard must log, without its indexes."""
        pending = self.retirement or Retirement(0, (), 0)
        rules = [rule for rule in self.disabled if any(rule not in record.disabled for record in self.records)]
        return SchemaFence(self.version, (*self.retired, *pending.parts), (), (*rules, *pending.disabled))

    def with_change(self, group: int, change: SchemaChange) -> SchemaRegistry:
        """Return the next version."""
        changed = replace(self, version=self.version + 1, group=group)
        if isinstance(change, SetRetirement):
            return replace(changed, retirement=change.retirement)
        if isinstance(change, ConfirmAccess):
            return replace(changed, disabled=tuple(sorted(self.declared_rules())), held=())
        if not change.release:
            return replace(changed, members={node: each for node, each in self.members.items() if node != change.node})
        records = self.records if change.record is None else (*self.records, change.record)
        if not records:
            return changed
        if change.stranded is not None:
            records = (*records[:-1], replace(records[-1], stranded=change.stranded))
        # A schema that is registered again takes its members and releases along.
        previous, last = self.releases.get(change.release, 0), len(records)
        releases = {**self.releases, change.release: last}
        members = self.members if change.node is None else {**self.members, change.node: last}
        members = {node: last if each == previous else each for node, each in sorted(members.items())}
        confirmed = () if self.retirement is None else self.retirement.parts
        rules, running = {*records[-1].disabled}, {*members.values()}
        # A new release with an earlier schema may be a rebuilt revert, which knows nothing about the newer secrets.
        known = {each.structure for each in self.records if len(change.release) != _FORMAT_22_RELEASE_CHARS}
        is_revert = not previous and change.record is not None and change.record.structure in known
        is_rollback = change.node is None or self.is_older(previous) or is_revert
        held = {*(self.disabled if is_rollback else self.held)} - rules
        return replace(
            changed,
            records=records,
            members=members,
            releases={release: last if each == previous else each for release, each in releases.items()},
            retired=tuple(dict.fromkeys(self.fence().parts)),
            retirement=None,
            unconfirmed=tuple(part for part in self.unconfirmed if part not in confirmed),
            rollback_number=last if change.node is None else self.rollback_number,
            is_code_awaited=last not in running,
            disabled=tuple(sorted(rules.union(held if running == {last} else self.disabled))),
            held=tuple(sorted(held)),
        )

    def after_recovery(self) -> SchemaRegistry:
        """Return the next version after shards have gone back to an earlier state, which makes all scans obsolete."""
        return replace(self.with_change(self.group, SetRetirement(None)), unconfirmed=self.retired)

    def with_only_members(self, nodes: Collection[int]) -> SchemaRegistry:
        """Return a registry in which no other nodes run a schema."""
        members = {node: number for node, number in self.members.items() if node in nodes}
        if members == self.members:
            return self
        held = {*self.held, *({*self.disabled} - self._rules_of(members.values()))}
        return replace(self, version=self.version + 1, members=members, held=tuple(sorted(held)))
