"""Data types that describe a mutant."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Change:
    """Replaces `before` with `after` in the source of `module`, where `before` must occur exactly once."""

    module: str
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug.

    `name` identifies the mistake, and `description` has the form "Violated guarantee: what the bug does".
    """

    name: str
    description: str
    changes: tuple[Change, ...]
    service: str = "zookeeper"
    protocol: str = "raft"

    @property
    def campaign(self) -> str:
        """The name of the default campaign that must find this mutant."""
        return f"{self.protocol}/{self.service}"

    def modules(self) -> dict[str, None]:
        """Return the names of the changed modules, in order and without duplicates."""
        return dict.fromkeys(change.module for change in self.changes)
