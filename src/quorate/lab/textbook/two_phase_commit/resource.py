"""A key-value store interface for two-phase commit participants that plans operations and applies committed writes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol


class OperationRejectedError(Exception):
    """A two-phase commit participant's operation is malformed or its precondition fails.

    The participant votes no with this message as the reason.
    """


@dataclass(frozen=True, slots=True)
class OperationPlan:
    """The read set, write set and result of a two-phase commit operation, computed without changing the data."""

    reads: frozenset[str] = frozenset()
    """Keys that the plan depends on, which may include written keys. They are locked together with `writes`."""
    writes: Mapping[str, bytes | None] = field(default_factory=dict)
    """The new value of each written key, or None to delete the key."""
    result: bytes = b""


class Resource(Protocol):
    """The interface of a two-phase commit participant's store, which plans operations and applies their writes.

    It must be deterministic: the same operation on the same data must produce the same plan.
    """

    def plan(self, operation: bytes) -> OperationPlan:
        """Return the plan for `operation` without changing any data.

        Raises:
            OperationRejectedError: The operation cannot be executed. No other exception is allowed, whatever the input.
        """
        ...

    def apply(self, writes: Mapping[str, bytes | None]) -> None:
        """Apply the planned `writes` of a committed transaction. A value of None deletes the key."""
        ...
