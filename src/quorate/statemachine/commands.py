"""Serializes a command as its method name and its arguments, which are checked against their annotations.

Arguments are encoded in parameter order, and missing trailing arguments take their defaults. A command can therefore
gain new parameters with defaults and still decode the calls that are already in the log.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from quorate.errors import InvalidCommand
from quorate.statemachine.base import StateMachine, find_commands
from quorate.values.codec import ArgumentsCodec
from quorate.values.schema import resolve_hints
from quorate.values.type_codecs import SerializationError, decode_marker

MAX_DISPLAY_CHARS: Final = 200
"""The maximum length of a call's arguments when they are shown in a message."""
MAX_DEPTH: Final = 100
"""The maximum nesting of encoded arguments. Decoding is recursive, and must succeed on every node's call stack."""


@dataclass(frozen=True, slots=True)
class CommandCall:
    """A decoded command for a user's `StateMachine`: the method and the arguments to call it with."""

    name: str
    method: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]

    def run(self, machine: StateMachine) -> Any:
        return self.method(machine, *self.args, **self.kwargs)

    def __str__(self) -> str:
        arguments = ", ".join([*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())])
        if len(arguments) > MAX_DISPLAY_CHARS:
            arguments = arguments[:MAX_DISPLAY_CHARS] + "..."
        return f"{self.name}({arguments})"


class CommandCodec:
    """Serializes calls to the methods of a user's `StateMachine` as a method name and type-checked arguments."""

    def __init__(
        self, machine_type: type[StateMachine], methods: Mapping[str, Callable[..., Any]] | None = None
    ) -> None:
        """Build a codec for each method.

        Raises `TypeError` if a parameter cannot be serialized identically on every node.
        """
        self._class_name = machine_type.__name__
        self._commands = {
            name: _MethodCodec(f"{machine_type.__name__}.{name}", method)
            for name, method in (find_commands(machine_type) if methods is None else methods).items()
        }
        self._encoder = msgspec.msgpack.Encoder()
        self._envelope_decoder = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])

    def encode(self, method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Encode a call. Raises `InvalidCommand` if the method is not a command or the arguments do not match it."""
        name = getattr(method, "__name__", repr(method))
        command = self._commands.get(name)
        if command is None:
            available = ", ".join(self._commands) or "none"
            raise InvalidCommand(
                f"{self._class_name} has no command {name} (its commands: {available}): decorate it with "
                "@quorate.command, or use query()"
            )
        try:
            encoded = msgspec.Raw(command.encode(args, kwargs))
            command.decode(encoded)  # A command that does not decode would stop every node.
            _check_depth(encoded)
            return self._encoder.encode((name, encoded))
        except (TypeError, SerializationError) as error:
            raise InvalidCommand(f"{self._class_name}.{name}: {error}") from error

    def decode(self, data: bytes) -> CommandCall:
        """Decode a call. Raises `ValueError` if `data` is not a valid command of this class."""
        name, encoded = self._envelope_decoder.decode(data)
        command = self._commands.get(name)
        if command is None:
            raise ValueError(f"{self._class_name} has no command {name}")
        try:
            return command.decode(encoded)
        except SerializationError as error:
            raise ValueError(f"{self._class_name}.{name}: {error}") from error


def _check_depth(encoded: msgspec.Raw) -> None:
    """Raise `SerializationError` if MessagePack data has more than `MAX_DEPTH` levels, including those in markers."""
    if len(encoded) <= MAX_DEPTH:
        return
    level = [msgspec.msgpack.decode(encoded)]
    for _ in range(MAX_DEPTH):
        items = chain.from_iterable(chain(each, each.values()) if type(each) is dict else each for each in level)
        nested = [item for item in items if type(item) in (list, tuple, dict, Ext)]
        level = [decode_marker(item) if type(item) is Ext else item for item in nested]
        if not level:
            return
    raise SerializationError(f"the arguments are nested too deeply: the limit is {MAX_DEPTH} levels")


class _MethodCodec:
    """Encodes and decodes the arguments of one state machine command according to its method's type annotations."""

    def __init__(self, name: str, method: Callable[..., Any]) -> None:
        """Inspect the signature.

        Raises `TypeError` if a parameter is variadic, unannotated or of an unsupported type.
        """
        self._name = name
        self._method = method
        annotations = resolve_hints(method, name)  # First, because `signature` would raise a bare `NameError`.
        self._signature = inspect.signature(method)
        hints: dict[str, Any] = {}
        self._required_count = 0
        """The minimum number of arguments, which extends through the last parameter without a default."""
        self._positional_count = 0
        """The number of parameters that are not keyword-only."""
        for parameter in list(self._signature.parameters.values())[1:]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise TypeError(
                    f"{name}: the variadic parameter {parameter} is not supported; declare each parameter with its type"
                )
            if parameter.name not in annotations:
                raise TypeError(
                    f"{name}: the parameter {parameter.name} has no type annotation; write `{parameter.name}: ...`"
                )
            hints[parameter.name] = annotations[parameter.name]
            if parameter.default is parameter.empty:
                self._required_count = len(hints)
            if parameter.kind is not parameter.KEYWORD_ONLY:
                self._positional_count = len(hints)
        self._parameter_names = [*hints]
        self._arguments_codec = ArgumentsCodec(hints, f"{name}, parameter ")

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Encode the arguments, filling in defaults.

        Raises `TypeError` if they do not match the signature, or `SerializationError` if one has the wrong type.
        """
        if kwargs or not len(args) == self._positional_count == len(self._parameter_names):
            bound = self._signature.bind(None, *args, **kwargs)
            bound.apply_defaults()
            args = list(bound.arguments.values())[1:]
        return self._arguments_codec.encode(args)

    def decode(self, encoded: msgspec.Raw) -> CommandCall:
        """Decode the arguments into a call. Raises `SerializationError`."""
        args = self._arguments_codec.decode(encoded)
        if len(args) < self._required_count:
            raise SerializationError(f"missing required argument {self._parameter_names[len(args)]}")
        kwargs = dict(
            zip(self._parameter_names[self._positional_count :], args[self._positional_count :], strict=False)
        )
        return CommandCall(self._name, self._method, args[: self._positional_count], kwargs)
