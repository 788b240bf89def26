"""Data types that describe a mutant."""

from __future__ import annotations

from dataclasses import dataclass, field

Check = str | tuple[str, ...]
"""The name of a simulator check (`Violation.check`), or the pytest node ID of a deterministic test.

A simulation ends at its first violation. If several simulator checks compete to report a bug, a tuple lists them.
"""


def is_test(name: str) -> bool:
    """Return whether the name of a check or campaign is a pytest node ID."""
    return "::" in name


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
    check: Check = field(kw_only=True)
    """The check that must find this mutant. No other failure counts."""

    @property
    def checks(self) -> tuple[str, ...]:
        return (self.check,) if isinstance(self.check, str) else self.check

    @property
    def campaign(self) -> str:
        """The name of the default campaign, or of the test, that must find this mutant."""
        return self.checks[0] if is_test(self.checks[0]) else f"{self.protocol}/{self.service}"

    def modules(self) -> dict[str, None]:
        """Return the names of the changed modules, in order and without duplicates."""
        return dict.fromkeys(change.module for change in self.changes)
