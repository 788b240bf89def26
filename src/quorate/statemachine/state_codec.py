"""Serializes a state machine's annotated attributes, using the types that `quorate.values` supports."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, ClassVar, get_origin

from quorate.errors import StateMachineFailed
from quorate.statemachine.base import StateMachine
from quorate.values.codec import AttributesCodec
from quorate.values.schema import resolve_hints
from quorate.values.type_codecs import SerializationError


class StateCodec:
    """Encodes and restores the state of a `StateMachine` that does not define its own `snapshot` and `restore`."""

    def __init__(self, machine_type: type[StateMachine]) -> None:
        """Inspect the class's annotations.

        Raises `TypeError` if a type cannot be serialized identically on every node, or if a class-level default is
        mutable.
        """
        self._name = machine_type.__name__
        hints = resolve_hints(machine_type, machine_type.__name__)
        del hints["now_ms"]
        self._hints = {name: hint for name, hint in hints.items() if get_origin(hint) is not ClassVar}
        self._allowed_names = {*self._hints, "now_ms"}
        try:
            self._codec = AttributesCodec(self._hints, f"{machine_type.__name__}.")
        except TypeError as error:
            raise TypeError(f"{error}; or implement snapshot() and restore()") from error
        self.schema_text = self._codec.schema_text
        for name in self._hints:
            if _is_mutable(inspect.getattr_static(machine_type, name, None)):
                raise TypeError(
                    f"{machine_type.__name__}.{name}: a mutable value in the class body would be shared by all "
                    "instances; set it in __init__"
                )

    def encode(self, machine: StateMachine) -> bytes:
        """Encode the state. Equal states produce equal bytes. Raises `StateMachineFailed`."""
        try:
            return self._codec.encode(self._get_state(machine))
        except SerializationError as error:
            raise self._encoding_error(error) from error

    def encode_and_verify(self, machine: StateMachine) -> tuple[bytes, Iterator[int]]:
        """Return the encoded state and an iterator that verifies it, like `AttributesCodec.encode_and_verify`.

        Both this method and the iterator can raise `StateMachineFailed`.
        """
        try:
            data, verification = self._codec.encode_and_verify(self._get_state(machine))
        except SerializationError as error:
            raise self._encoding_error(error) from error
        return data, self._wrap_verification(verification)

    def _wrap_verification(self, steps: Iterator[int]) -> Iterator[int]:
        try:
            yield from steps
        except SerializationError as error:
            raise self._encoding_error(error) from error

    def _encoding_error(self, error: SerializationError) -> StateMachineFailed:
        return StateMachineFailed(f"the state of {self._name} cannot be serialized: {error}")

    def _get_state(self, machine: StateMachine) -> dict[str, Any]:
        undeclared = vars(machine).keys() - self._allowed_names
        if undeclared:
            name = min(undeclared)
            raise StateMachineFailed(
                f"{self._name}.{name} is not declared, so snapshots would omit it: add `{name}: <its type>` to the "
                "class body, or implement snapshot() and restore()"
            )
        try:
            return {name: getattr(machine, name) for name in self._hints}
        except AttributeError as error:
            raise StateMachineFailed(f"{self._name} declares an attribute that it has not set: {error}") from error

    def decode(self, machine: StateMachine, data: bytes) -> None:
        """Set the attributes of `machine` from `data`. Raises `StateMachineFailed`.

        An attribute that is missing because an older class encoded the data keeps the value from `__init__`.
        """
        try:
            state = self._codec.decode(data)
        except SerializationError as error:
            raise StateMachineFailed(
                f"a snapshot is incompatible with {self._name}: {error}; was the class changed?"
            ) from error
        for name, value in state.items():
            setattr(machine, name, value)


def _is_mutable(value: object) -> bool:
    """Return whether `value` is unhashable, which is how `dataclasses` detects mutable defaults."""
    return type(value).__hash__ is None
