"""Runs a `StateMachine` subclass in the simulator, by adapting it to bytes and providing a typed client.

These are the classes that `quorate.AsyncReplicated` replicates. In the simulator, queries go through the log just as
commands do, because the subject of the test is the user's class.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, TypeVar

import msgspec

from quorate.errors import CommandError, InvalidCommand, StateMachineFailed
from quorate.simulation.harness.state_machine_client import StateMachineClient
from quorate.simulation.user.byte_statemachine import ByteStateMachine
from quorate.statemachine.base import StateMachine, is_command
from quorate.statemachine.commands import CommandCodec
from quorate.statemachine.store import CommandFailure, MachineDefinition
from quorate.values.codec import ArgumentsCodec
from quorate.values.schema import resolve_hints

if TYPE_CHECKING:
    from quorate.simulation.harness.workload import ClientWorld

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
P = ParamSpec("P")

QUERY_PREFIX: Final = b"?"
"""Marks a request as a query. No encoded command starts with this byte."""


SINGLE_ITEM_ARRAY_HEADER: Final = msgspec.msgpack.encode([None])[:1]
"""The MessagePack header of an array with one item."""


class _Response(msgspec.Struct, frozen=True, array_like=True):
    """The wire format of the result or error of a `StateMachine` command in the simulator."""

    result: msgspec.Raw
    """The encoded return value or, for an error, its arguments."""
    error: str = ""
    """The module and qualified name of the `CommandError` subclass, or "" on success."""
    attributes: dict[str, Any] = {}
    """The error's instance attributes."""


def as_byte_factory(factory: Callable[[], ByteStateMachine | StateMachine]) -> Callable[[], ByteStateMachine]:
    """Return a factory of byte state machines, wrapping `factory` in an adapter if it creates a `StateMachine`."""
    if not isinstance(factory(), StateMachine):
        return factory  # type: ignore[return-value]
    definition = MachineDefinition[Any](factory)
    return lambda: _ByteAdapter(definition)


class _ResultCodec:
    """Serializes a simulated `StateMachine`'s results by their return annotation, or as MessagePack without one."""

    def __init__(self) -> None:
        self._codecs: dict[str, ArgumentsCodec | None] = {}

    def encode(self, method: Callable[..., Any], result: Any) -> bytes:
        """Encode a return value. Raise an error if it is not serializable or does not match the method's annotation."""
        codec = self._codec(method)
        return msgspec.msgpack.encode(result) if codec is None else codec.encode([result])[1:]

    def decode(self, method: Callable[..., Any], data: msgspec.Raw) -> Any:
        codec = self._codec(method)
        return (
            msgspec.msgpack.decode(data) if codec is None else codec.decode(SINGLE_ITEM_ARRAY_HEADER + bytes(data))[0]
        )

    def _codec(self, method: Callable[..., Any]) -> ArgumentsCodec | None:
        name = method.__name__
        if name not in self._codecs:
            hint = resolve_hints(method, name).get("return", Any)
            try:
                self._codecs[name] = ArgumentsCodec({"result": hint}, name)
            except TypeError:
                self._codecs[name] = None
        return self._codecs[name]


class _ByteAdapter:
    """Adapts an instance of a user's `StateMachine` subclass to the `ByteStateMachine` interface."""

    def __init__(self, definition: MachineDefinition[Any]) -> None:
        self._definition = definition
        self._machine = definition.factory()
        self._result_codec = _ResultCodec()

    def apply(self, command: bytes, time_ms: int) -> bytes:
        """Run a command or query and return the encoded response.

        Raise `StateMachineFailed` if a command fails unexpectedly, or an encoding error if the result does not match
        its annotation.
        """
        data = command.removeprefix(QUERY_PREFIX)
        name, _ = msgspec.msgpack.decode(data, type=tuple[str, msgspec.Raw])
        if command.startswith(QUERY_PREFIX):
            machine_type = self._definition.machine_type
            result = CommandCodec(machine_type, {name: getattr(machine_type, name)}).decode(data).run(self._machine)
        else:
            result = self._definition.run(self._machine, command, time_ms)
        if isinstance(result, CommandFailure):
            error, error_type = result.error, type(result.error)
            attributes = [vars(error)] if vars(error) else []
            return msgspec.msgpack.encode(
                (error.args, f"{error_type.__module__}.{error_type.__qualname__}", *attributes)
            )
        encoded = self._result_codec.encode(getattr(self._definition.machine_type, name), result)
        return msgspec.msgpack.encode((msgspec.Raw(encoded), ""))

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode((self._machine.now_ms, self._definition.snapshot(self._machine)))

    def restore(self, data: bytes) -> None:
        now_ms, state = msgspec.msgpack.decode(data, type=tuple[int, bytes])
        self._machine = self._definition.restore(state)
        self._machine.now_ms = now_ms


class CommandClient(Generic[M]):
    """A client for a `StateMachine` in a simulated cluster, with `submit` and `query` as in `quorate.AsyncReplicated`.

    It never retries a request.

    Args:
        factory: The same value that was passed to `simulate` as `state_machine`.
        world: The `ClientWorld` that the simulator passed to your client function.

    Example:
        ```python
        async def client(world: ClientWorld) -> None:
            async with CommandClient(Counter, world) as counter:
                with contextlib.suppress(Refused, OutcomeUnknown):
                    await counter.submit(Counter.add, 1)
        ```
    """

    def __init__(self, factory: Callable[[], M], world: ClientWorld) -> None:
        self._definition = MachineDefinition(factory)
        self._client = StateMachineClient(world.servers, world.random)
        self._result_codec = _ResultCodec()

    async def submit(self, command: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Submit a command and wait for its result.

        Args:
            command: A command method of the state machine class, such as `Counter.add`.
            *args: Positional arguments for the command.
            **kwargs: Keyword arguments for the command.

        Returns:
            The command's return value, decoded according to the method's return annotation.

        Raises:
            CommandError: The command raised this error.
            Refused: The command was not applied and will not be.
            OutcomeUnknown: The command may have been applied, or may still be applied later.
            InvalidCommand: `command` is not a command of the class, or the arguments do not match its parameters.
        """
        return self._decode_response(
            command, await self._client.call(self._definition.command_codec.encode(command, args, kwargs))
        )

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a read-only method through the log and wait for its result.

        Args:
            function: A read-only method of the state machine class. Its parameters need type annotations, like those of
                a command.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The method's return value.

        Raises:
            Refused: The query was not executed.
            OutcomeUnknown: No result was received.
            InvalidCommand: `function` is a command, or the arguments do not match its parameters.
        """
        if is_command(function):
            raise InvalidCommand(f"{function.__qualname__} is a command: use submit() instead of query()")
        codec = CommandCodec(self._definition.machine_type, {function.__name__: function})
        return self._decode_response(
            function, await self._client.call(QUERY_PREFIX + codec.encode(function, args, kwargs))
        )

    def _decode_response(self, method: Callable[..., R], data: bytes) -> R:
        response = msgspec.msgpack.decode(data, type=_Response)
        if response.error:
            arguments: list[Any] = msgspec.msgpack.decode(response.result)
            error_type = _error_class(response.error)
            # Bypass `__init__`, whose parameters may differ from the error's `args`.
            error = error_type.__new__(error_type, *arguments)
            vars(error).update(response.attributes)
            raise error
        result: R = self._result_codec.decode(method, response.result)
        return result

    async def __aenter__(self) -> CommandClient[M]:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, exc_traceback: TracebackType | None
    ) -> None:
        self._client.close()


def _error_class(name: str) -> type[CommandError]:
    matches = [
        error_type
        for error_type in _class_and_subclasses(CommandError)
        if f"{error_type.__module__}.{error_type.__qualname__}" == name
    ]
    if not matches:
        raise StateMachineFailed(f"{name} is not a known subclass of CommandError in this process")
    # If the module was reloaded, use the newest class.
    return matches[-1]


def _class_and_subclasses(error_type: type[CommandError]) -> Iterator[type[CommandError]]:
    yield error_type
    for subclass in error_type.__subclasses__():
        yield from _class_and_subclasses(subclass)
