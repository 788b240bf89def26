"""Classes as `quorate.AsyncReplicated` takes them, in the simulator: as state machines of bytes, and their clients.

Reads go through the log here, as commands do: what the simulator judges is the class.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, TypeVar

import msgspec

from quorate.errors import CommandError, InvalidCommand, StateMachineFailed
from quorate.serialization.codec import Row
from quorate.serialization.schema import hints_of
from quorate.simulation.harness.framed_client import StateMachineClient
from quorate.simulation.user.byte_statemachine import ByteStateMachine
from quorate.statemachine.base import StateMachine, is_command
from quorate.statemachine.commands import CommandCodec
from quorate.statemachine.store import Definition, Failed

if TYPE_CHECKING:
    from quorate.simulation.harness.scenario import ClientWorld

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
P = ParamSpec("P")

READ: Final = b"?"
"""Begins a read; no command begins with it."""


ROW_OF_ONE: Final = msgspec.msgpack.encode([None])[:1]
"""Begins a row with one value."""


class _Answer(msgspec.Struct, frozen=True, array_like=True):
    """A result on its way to the client."""

    result: msgspec.Raw
    """Of an error, its arguments."""
    error: str = ""
    """Module and name of a CommandError's class."""
    attributes: dict[str, Any] = {}
    """Of an error."""


def of_bytes(factory: Callable[[], ByteStateMachine | StateMachine]) -> Callable[[], ByteStateMachine]:
    """What makes state machines of bytes, whichever kind `factory` makes."""
    if not isinstance(factory(), StateMachine):
        return factory  # type: ignore[return-value]
    definition = Definition[Any](factory)
    return lambda: _OfBytes(definition)


class _Results:
    """What methods return, as bytes and back: by their annotations, where these are such as a state has."""

    def __init__(self) -> None:
        self._codecs: dict[str, Row | None] = {}

    def encode(self, method: Callable[..., Any], result: Any) -> bytes:
        """Raises TypeError for what has no plain form, and Unfit."""
        codec = self._codec(method)
        return msgspec.msgpack.encode(result) if codec is None else codec.encode([result])[1:]

    def decode(self, method: Callable[..., Any], data: msgspec.Raw) -> Any:
        codec = self._codec(method)
        return msgspec.msgpack.decode(data) if codec is None else codec.decode(ROW_OF_ONE + bytes(data))[0]

    def _codec(self, method: Callable[..., Any]) -> Row | None:
        name = method.__name__
        if name not in self._codecs:
            hint = hints_of(method, name).get("return", Any)
            try:
                self._codecs[name] = Row({"result": hint}, name)
            except TypeError:
                self._codecs[name] = None
        return self._codecs[name]


class _OfBytes:
    """A `ByteStateMachine` over an instance of a user's class."""

    def __init__(self, definition: Definition[Any]) -> None:
        self._definition = definition
        self._machine = definition.create()
        self._results = _Results()

    def apply(self, command: bytes, time_ms: int) -> bytes:
        """Raises StateMachineFailed, and TypeError or Unfit for a result that is not as annotated."""
        data = command.removeprefix(READ)
        name, _ = msgspec.msgpack.decode(data, type=tuple[str, msgspec.Raw])
        if command.startswith(READ):
            machine = self._definition.machine
            result = CommandCodec(machine, {name: getattr(machine, name)}).decode(data).run(self._machine)
        else:
            result = self._definition.run(self._machine, command, time_ms)
        if isinstance(result, Failed):
            error, kind = result.error, type(result.error)
            attributes = [vars(error)] if vars(error) else []
            return msgspec.msgpack.encode((error.args, f"{kind.__module__}.{kind.__qualname__}", *attributes))
        encoded = self._results.encode(getattr(self._definition.machine, name), result)
        return msgspec.msgpack.encode((msgspec.Raw(encoded), ""))

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode((self._machine.now_ms, self._definition.snapshot(self._machine)))

    def restore(self, data: bytes) -> None:
        now_ms, state = msgspec.msgpack.decode(data, type=tuple[int, bytes])
        self._machine = self._definition.restore(state)
        self._machine.now_ms = now_ms


class CommandClient(Generic[M]):
    """A client of a simulated cluster that replicates a class, with the methods of `quorate.AsyncReplicated`.

    `factory` is what `simulate` was given as its `state_machine`.  Nothing is ever sent twice.
    """

    def __init__(self, factory: Callable[[], M], world: ClientWorld) -> None:
        self._definition = Definition(factory)
        self._client = StateMachineClient(world.servers, world.random)
        self._results = _Results()

    async def submit(self, command: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """What the command came to; its type is that of the method's annotation.

        Raises the CommandError that it raised, Refused, OutcomeUnknown and InvalidCommand.
        """
        return self._read(command, await self._client.call(self._definition.commands.encode(command, args, kwargs)))

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """What a method that only reads says; its parameters need types, as those of a command.  Raises as `submit`."""
        if is_command(function):
            raise InvalidCommand(f"{function.__qualname__} is a command: submit it")
        codec = CommandCodec(self._definition.machine, {function.__name__: function})
        return self._read(function, await self._client.call(READ + codec.encode(function, args, kwargs)))

    def _read(self, method: Callable[..., R], data: bytes) -> R:
        answer = msgspec.msgpack.decode(data, type=_Answer)
        if answer.error:
            arguments: list[Any] = msgspec.msgpack.decode(answer.result)
            kind = _error_class(answer.error)
            # Its __init__ may take others than the error has in the end.
            error = kind.__new__(kind, *arguments)
            vars(error).update(answer.attributes)
            raise error
        result: R = self._results.decode(method, answer.result)
        return result

    async def __aenter__(self) -> CommandClient[M]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._client.close()


def _error_class(name: str) -> type[CommandError]:
    found = [kind for kind in _kinds(CommandError) if f"{kind.__module__}.{kind.__qualname__}" == name]
    if not found:
        raise StateMachineFailed(f"{name} is no CommandError of this process")
    # Where its module was loaded again, the newest one.
    return found[-1]


def _kinds(kind: type[CommandError]) -> Iterator[type[CommandError]]:
    yield kind
    for derived in kind.__subclasses__():
        yield from _kinds(derived)
