"""The declared state of a class as bytes (`quorate.serialization` says which types there are)."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, ClassVar, get_origin

from quorate.errors import StateMachineFailed
from quorate.serialization.codec import Codec
from quorate.serialization.schema import hints_of
from quorate.serialization.type_codecs import Unfit
from quorate.statemachine.base import StateMachine


class StateCodec:
    """The declared attributes of a class as bytes, for classes that have no snapshots of their own."""

    def __init__(self, machine: type[StateMachine]) -> None:
        """Raises TypeError where a declaration is not one that every node would understand alike."""
        self._name = machine.__name__
        hints = hints_of(machine, machine.__name__)
        del hints["now_ms"]
        self._hints = {name: hint for name, hint in hints.items() if get_origin(hint) is not ClassVar}
        self._known = {*self._hints, "now_ms"}
        try:
            self._codec = Codec(self._hints, f"{machine.__name__}.")
        except TypeError as error:
            raise TypeError(f"{error}; or write snapshot() and restore()") from error
        self.declared = self._codec.declared
        for name in self._hints:
            if _is_mutable(inspect.getattr_static(machine, name, None)):
                raise TypeError(
                    f"{machine.__name__}.{name}: its value in the class body would be one for all instances; "
                    "set it in __init__"
                )

    def encode(self, machine: StateMachine) -> bytes:
        """Equal states give equal bytes.  Raises StateMachineFailed."""
        try:
            return self._codec.encode(self._attributes(machine))
        except Unfit as error:
            raise self._cannot_be_written(error) from error

    def encode_to_keep(self, machine: StateMachine) -> tuple[bytes, Iterator[int]]:
        """As `Codec.encode_to_keep`.  Raises StateMachineFailed, also while the bytes are read again."""
        try:
            data, read_again = self._codec.encode_to_keep(self._attributes(machine))
        except Unfit as error:
            raise self._cannot_be_written(error) from error
        return data, self._read_again(read_again)

    def _read_again(self, steps: Iterator[int]) -> Iterator[int]:
        try:
            yield from steps
        except Unfit as error:
            raise self._cannot_be_written(error) from error

    def _cannot_be_written(self, error: Unfit) -> StateMachineFailed:
        return StateMachineFailed(f"the state of {self._name} cannot be written: {error}")

    def _attributes(self, machine: StateMachine) -> dict[str, Any]:
        undeclared = vars(machine).keys() - self._known
        if undeclared:
            name = min(undeclared)
            raise StateMachineFailed(
                f"{self._name}.{name} is not declared, so no snapshot would hold it: write `{name}: <its type>` in the "
                "class body, or write snapshot() and restore()"
            )
        try:
            return {name: getattr(machine, name) for name in self._hints}
        except AttributeError as error:
            raise StateMachineFailed(f"{self._name} declares an attribute that it has not set: {error}") from error

    def decode(self, machine: StateMachine, data: bytes) -> None:
        """Set the attributes.  One that an older class did not have stays what __init__ made it.

        Raises StateMachineFailed.
        """
        try:
            state = self._codec.decode(data)
        except Unfit as error:
            raise StateMachineFailed(
                f"a snapshot does not fit {self._name}: {error}; was the class changed?"
            ) from error
        for name, value in state.items():
            setattr(machine, name, value)


def _is_mutable(value: object) -> bool:
    """As `dataclasses` tells it: what cannot be a key may change."""
    return type(value).__hash__ is None
