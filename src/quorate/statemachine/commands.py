"""Calls of methods as bytes, and back: the method's name and its arguments, checked by their annotations.

Arguments stand in the order of the parameters, and those that are missing at the end have their defaults, so a command
may get more parameters and read what was written before.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from quorate.errors import InvalidCommand
from quorate.serialization.codec import Row
from quorate.serialization.schema import hints_of
from quorate.serialization.type_codecs import Unfit
from quorate.statemachine.base import StateMachine, commands_of

SHOWN_CHARACTERS: Final = 200
"""Of the arguments of one call, in a message."""


@dataclass(frozen=True, slots=True)
class Call:
    """A command that was read."""

    name: str
    method: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]

    def run(self, machine: StateMachine) -> Any:
        return self.method(machine, *self.args, **self.kwargs)

    def __str__(self) -> str:
        shown = ", ".join([*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())])
        return f"{self.name}({shown if len(shown) <= SHOWN_CHARACTERS else shown[:SHOWN_CHARACTERS] + '...'})"


class CommandCodec:
    """The commands of one class, or other methods of it."""

    def __init__(self, machine: type[StateMachine], methods: Mapping[str, Callable[..., Any]] | None = None) -> None:
        """Raises TypeError where a command's parameters are not ones that every node would understand alike."""
        self._class = machine.__name__
        self._commands = {
            name: _Command(f"{machine.__name__}.{name}", method)
            for name, method in (commands_of(machine) if methods is None else methods).items()
        }
        self._encoder = msgspec.msgpack.Encoder()
        self._head = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])

    def encode(self, method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Raises InvalidCommand."""
        name = getattr(method, "__name__", repr(method))
        command = self._commands.get(name)
        if command is None:
            known = ", ".join(self._commands) or "none"
            raise InvalidCommand(
                f"{self._class} has no command {name} (it has {known}): mark it with @quorate.command, or query it"
            )
        try:
            return self._encoder.encode((name, msgspec.Raw(command.encode(args, kwargs))))
        except (TypeError, Unfit) as error:
            raise InvalidCommand(f"{self._class}.{name}: {error}") from error

    def decode(self, data: bytes) -> Call:
        """Raises ValueError where it is no command of this class."""
        name, encoded = self._head.decode(data)
        command = self._commands.get(name)
        if command is None:
            raise ValueError(f"{self._class} has no command {name}")
        try:
            return command.decode(encoded)
        except Unfit as error:
            raise ValueError(f"{self._class}.{name}: {error}") from error


class _Command:
    """One method and its parameters."""

    def __init__(self, name: str, method: Callable[..., Any]) -> None:
        """Raises TypeError."""
        self._name = name
        self._method = method
        self._signature = inspect.signature(method)
        found = hints_of(method, name)
        hints: dict[str, Any] = {}
        self._needed = 0
        """So many arguments there must be: up to the last one without a default."""
        self._positional = 0
        """So many are not passed by name only."""
        for parameter in list(self._signature.parameters.values())[1:]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise TypeError(f"{name}: the parameter {parameter} can be anything; name each one, with its type")
            if parameter.name not in found:
                raise TypeError(f"{name}: the parameter {parameter.name} has no type; write `{parameter.name}: ...`")
            hints[parameter.name] = found[parameter.name]
            if parameter.default is parameter.empty:
                self._needed = len(hints)
            if parameter.kind is not parameter.KEYWORD_ONLY:
                self._positional = len(hints)
        self._names = [*hints]
        self._row = Row(hints, f"{name}, parameter ")

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Raises TypeError where they do not fit the parameters, Unfit where one does not fit its type."""
        if kwargs or not len(args) == self._positional == len(self._names):
            bound = self._signature.bind(None, *args, **kwargs)
            bound.apply_defaults()
            args = list(bound.arguments.values())[1:]
        return self._row.encode(args)

    def decode(self, encoded: msgspec.Raw) -> Call:
        """Raises Unfit."""
        args = self._row.decode(encoded)
        if len(args) < self._needed:
            raise Unfit(f"there is no {self._names[len(args)]}")
        named = dict(zip(self._names[self._positional :], args[self._positional :], strict=False))
        return Call(self._name, self._method, args[: self._positional], named)
