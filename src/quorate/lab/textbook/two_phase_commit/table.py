"""An in-memory table of integers that serves as an example resource for two-phase commit."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeAlias

import msgspec

from quorate.lab.textbook.two_phase_commit.resource import OperationPlan, OperationRejectedError


class Read(msgspec.Struct, frozen=True, array_like=True, tag="Read"):
    """A transaction step that reads `key` from the two-phase commit example table, giving None if it is absent."""

    key: str


class Create(msgspec.Struct, frozen=True, array_like=True, tag="Create"):
    """A transaction step that creates `key` in the two-phase commit example table, and is rejected if it exists."""

    key: str
    value: int


class Add(msgspec.Struct, frozen=True, array_like=True, tag="Add"):
    """A transaction step that adds `amount` to `key` in the two-phase commit example table.

    It is rejected if the key is missing, or if the result would fall below `at_least` or not fit in 64 bits.
    """

    key: str
    amount: int
    at_least: int = 0


class Delete(msgspec.Struct, frozen=True, array_like=True, tag="Delete"):
    """A transaction step that deletes `key` from the two-phase commit example table, and is rejected if absent."""

    key: str


Step: TypeAlias = Read | Create | Add | Delete


_DECODER: Final = msgspec.msgpack.Decoder[tuple[Step, ...]](tuple[Step, ...])


def encode_operation(*steps: Step) -> bytes:
    """Encode steps as one operation. They run in order, and each sees the effects of the previous ones.

    The operation's result is a MessagePack list of the value that each step's key had before that step.
    """
    return msgspec.msgpack.encode(steps)


class IntegerTable:
    """An in-memory map from strings to integers that serves as the example `Resource` for two-phase commit."""

    def __init__(self, values: Mapping[str, int]) -> None:
        self.values = dict(values)

    def plan(self, operation: bytes) -> OperationPlan:
        try:
            steps = _DECODER.decode(operation)
        except msgspec.DecodeError as error:
            raise OperationRejectedError(f"the operation is not a list of steps on a table: {error}") from error
        new_values: dict[str, int | None] = {}
        old_values: list[int | None] = []
        for step in steps:
            value = new_values[step.key] if step.key in new_values else self.values.get(step.key)
            old_values.append(value)
            if not isinstance(step, Read):
                new_values[step.key] = _apply_step(step, value)
        writes = {key: None if value is None else msgspec.msgpack.encode(value) for key, value in new_values.items()}
        return OperationPlan(frozenset(step.key for step in steps), writes, msgspec.msgpack.encode(old_values))

    def apply(self, writes: Mapping[str, bytes | None]) -> None:
        for key, data in writes.items():
            if data is None:
                self.values.pop(key, None)  # The key is absent if the same operation created it.
            else:
                self.values[key] = msgspec.msgpack.decode(data, type=int)


_MAX_VALUE: Final = (1 << 63) - 1


def _apply_step(step: Create | Add | Delete, value: int | None) -> int | None:
    """Return the key's value after `step`, or None if deleted.

    Raise `OperationRejectedError` if the step is invalid.
    """
    if isinstance(step, Create):
        if value is not None:
            raise OperationRejectedError(f"{step.key} already exists")
        if abs(step.value) > _MAX_VALUE:
            raise OperationRejectedError(
                f"{step.key} cannot be {step.value}: values are between {-_MAX_VALUE} and {_MAX_VALUE}"
            )
        return step.value
    if value is None:
        raise OperationRejectedError(f"{step.key} does not exist")
    if isinstance(step, Delete):
        return None
    if not max(step.at_least, -_MAX_VALUE) <= value + step.amount <= _MAX_VALUE:
        bounds = f"{step.at_least} to {_MAX_VALUE}"
        raise OperationRejectedError(f"{step.key} is {value}, and {step.amount:+} would leave it outside of {bounds}")
    return value + step.amount
