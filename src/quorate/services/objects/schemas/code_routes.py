"""Decides from the registered schemas which nodes may run a method, a transaction or an activity.

The newest schema that has a function, among those that members run, defines its parameters. Only code with the same
parameters may run it. Older code might accept the same arguments, but with another default or without a constraint.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.objects.model.schema import Schema, signature_of
from quorate.services.common.schema_registry import SchemaRegistry


class CodeRoutes:
    """One node's routes under one version of the registry. Functions are identified by their `SchemaPart.name`."""

    def __init__(self, registry: SchemaRegistry, schemas: Sequence[Schema], own_node: NodeId, own_number: int) -> None:
        """`own_number` is 0 if this node runs no code."""
        members = [(number, node) for node, number in registry.members.items() if node != own_node]
        running = {number: schemas[number - 1] for number in sorted({own_number, *dict(members)} - {0})}
        self._newer_members: Final = sorted([member for member in members if member[0] > own_number], reverse=True)
        self._newer_schemas: Final = [schema for number, schema in running.items() if number > own_number]
        self._stranded: Final = {part.name for part in registry.stranded}
        signatures: dict[str, dict[int, bytes]] = {}
        if len(running) > 1:
            for number, schema in running.items():
                for name, parameters in schema.functions.items():
                    signatures.setdefault(name, {})[number] = signature_of(parameters)
        self._suitable: Final = {
            name: {number for number in found if found[number] == found[max(found)]}
            for name, found in signatures.items()
        }
        self.changed: Final = tuple(name for name, found in signatures.items() if len({*found.values()}) > 1)
        """The functions whose parameters differ between members."""
        self.outdated: Final = {name for name in self.changed if own_number not in self._suitable[name]}
        """The functions that this node must not run."""

    def newer_members(self, functions: Collection[str]) -> list[NodeId]:
        """Return the members with a later schema that may run all of these functions, newest first."""
        required = [self._suitable[name] for name in functions if name in self._suitable]
        return [node for number, node in self._newer_members if all(number in numbers for numbers in required)]

    def is_known(self, name: str) -> bool:
        """Return whether newer code has a class or function. Its member may be down, or only its data may be left."""
        is_declared = any(name in schema.classes or name in schema.functions for schema in self._newer_schemas)
        return is_declared or name in self._stranded

    def has_newer_index(self, type_name: str, field: str) -> bool:
        """Return whether a member with a later schema indexes a field, even if that member is down."""
        states = [schema.classes.get(type_name) for schema in self._newer_schemas]
        return any(state is not None and field in state.indexes for state in states)
