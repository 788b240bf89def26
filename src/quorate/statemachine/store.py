"""A user's class as `quorate.services.api.Store`: pure."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Final, Generic, TypeAlias, TypeVar
from zlib import crc32

import msgspec

from quorate.errors import CommandError, InvalidState, StateMachineFailed
from quorate.runtime import format_version
from quorate.services.api import StoreLoader
from quorate.statemachine.base import StateMachine, read
from quorate.statemachine.commands import Call, CommandCodec
from quorate.statemachine.state_codec import StateCodec

M = TypeVar("M", bound=StateMachine)

SLICE_BYTES: Final = 1 << 16

COMPARED_BYTES: Final = 1 << 20
"""A larger state is not compared with that of other replicas: it would be encoded in one go, and stop the loop."""
BYTES_IN_TURN: Final = 1 << 14
"""The larger the state, the more rarely is it compared: so much of it each time, on average."""

CHECKED_BYTES: Final = 1 << 16
"""After a start the state is checked after each command, until so much was looked at; later with each snapshot."""

FORMAT: Final = 2
"""Of snapshots.  1 was without the marks of `quorate.serialization`; it is read as well."""

_UNCHANGING: Final = (type(None), bool, int, float, str, bytes)


@dataclass(frozen=True, slots=True)
class Failed:
    """The result of a command that raised a CommandError."""

    error: CommandError


Result: TypeAlias = Any
"""What the method returned, or Failed."""


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """What a snapshot begins with."""

    commands: int
    """Carried out so far."""
    now_ms: int
    state_bytes: int
    """Behind this head."""
    format: int = 1
    """Stands here in every format."""


class Definition(Generic[M]):
    """What there is to know of a class before any instance serves."""

    def __init__(self, create: Callable[[], M]) -> None:
        """Raises TypeError where what `create` makes cannot be replicated, and what `create` raises."""
        self.create = create
        first = create()
        if not isinstance(first, StateMachine):
            raise TypeError(f"{type(first).__name__} is not derived from quorate.StateMachine")
        self.machine = type(first)
        self.name = self.machine.__name__
        self.commands = CommandCodec(self.machine)
        own = [callable(inspect.getattr_static(self.machine, name, None)) for name in ("snapshot", "restore")]
        if any(own) and not all(own):
            raise TypeError(f"{self.name} has only one of snapshot() and restore(): write both, or neither")
        self._state = None if all(own) else StateCodec(self.machine)
        self.declares_its_state = self._state is not None
        self.format = crc32(self._state.declared.encode(), FORMAT) if self._state is not None else FORMAT
        """Nodes whose classes declare different states, as during an upgrade, are not compared."""
        try:
            data = self.snapshot(first)
            restored = self.restore(data)
            if self._state is not None and self.snapshot(restored) != data:
                raise TypeError(f"{self.name} would come back from a snapshot as another one")
        except StateMachineFailed as error:
            raise TypeError(str(error)) from error

    def snapshot(self, machine: M) -> bytes:
        """Raises StateMachineFailed."""
        if self._state is not None:
            return self._state.encode(machine)
        try:
            data = machine.snapshot()  # type: ignore[attr-defined]
        except Exception as error:
            raise StateMachineFailed(f"{self.name}.snapshot() raised {_tell(error)}") from error
        if not isinstance(data, bytes):
            raise StateMachineFailed(f"{self.name}.snapshot() gave {type(data).__name__}, not bytes")
        return data

    def restore(self, data: bytes) -> M:
        """A new instance with the state of a snapshot.  Raises StateMachineFailed."""
        machine = self.create()
        if self._state is not None:
            self._state.decode(machine, data)
            return machine
        try:
            machine.restore(data)  # type: ignore[attr-defined]
        except Exception as error:
            raise StateMachineFailed(f"{self.name}.restore() raised {_tell(error)}") from error
        return machine

    def snapshot_to_keep(self, machine: M) -> tuple[bytes, Iterator[int]]:
        """A snapshot, and an iterator that reads it again and gives how many bytes have proved right by now.

        Both raise StateMachineFailed.
        """
        if self._state is not None:
            return self._state.encode_to_keep(machine)
        data = self.snapshot(machine)
        # Two that a class writes for equal states may differ, so nothing is compared.
        return data, (len(data) for restored in map(self.restore, [data]))

    def run(self, machine: M, command: bytes, time_ms: int) -> Result:
        """Carry out one command.  Raises StateMachineFailed."""
        try:
            call = self.commands.decode(command)
        except ValueError as error:
            raise StateMachineFailed(
                f"a command in the log does not fit the class: {error}; do the nodes run different versions of it?"
            ) from error
        machine.now_ms = time_ms
        try:
            result = call.run(machine)
        except CommandError as error:
            return self._failed(call, error)
        except KeyboardInterrupt:
            raise  # of the program's user
        except BaseException as error:  # a SystemExit or CancelledError too leaves the command half done
            raise StateMachineFailed(
                f"{call} raised {_tell(error)}: an error that is an answer must be a quorate.CommandError"
            ) from error
        try:
            # Now, because the next command may change what this one returned a part of.
            return isolated(result)
        except Exception as error:
            raise StateMachineFailed(
                f"{call} returned a {type(result).__name__}, which cannot be copied: {_tell(error)}"
            ) from error

    def _failed(self, call: Call, error: CommandError) -> Failed:
        """Raises StateMachineFailed."""
        try:
            isolate(error)
        except Exception as problem:
            raise StateMachineFailed(
                f"{call} raised {type(error).__name__} with what cannot be copied: {_tell(problem)}"
            ) from problem
        # Their tracebacks would lead to the machine itself.
        error.__cause__ = error.__context__ = None
        return Failed(error.with_traceback(None))


def isolated(value: Any) -> Any:
    """As it is now, whatever becomes of the machine that it came from."""
    return value if type(value) in _UNCHANGING else copy.deepcopy(value)


def ask(machine: M, question: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """What a question says; it and what an error carries are copies.

    Raises InvalidCommand where the question calls a command, and what it raises.
    """
    try:
        return isolated(read(machine, question, *args, **kwargs))
    except Exception as error:
        isolate(error)
        raise


def isolate(error: Exception) -> None:
    """Make what an error carries its own."""
    args, attributes = copy.deepcopy((error.args, vars(error)))
    error.args = args
    vars(error).update(attributes)


def _tell(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


class Store(Generic[M]):
    """`quorate.services.api.Store` of one replica."""

    def __init__(self, definition: Definition[M]) -> None:
        self.definition = definition
        self.machine = definition.create()
        self.common_format = format_version.FIRST
        self.format = definition.format
        self.commands = 0
        """Carried out so far."""
        self._state_bytes = 0
        """Of the last snapshot, or what was summed or restored last."""
        self._to_check_bytes = CHECKED_BYTES if definition.declares_its_state else 0
        self._is_spoilt = False
        """The state does not fit its declaration, and the caller who did it was told."""

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Raises StateMachineFailed, which stops the node."""
        results = []
        for command in commands:
            result = self.definition.run(self.machine, command, time_ms)
            self.commands += 1
            results.append((self._problem() if self._to_check_bytes > 0 else None) or result)
        return results

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Do nothing: `apply` never skips a command that does not fit the class. It stops the node instead."""

    def _problem(self) -> Failed | None:
        """What the command that was just carried out is told if it spoilt the state."""
        was_spoilt, self._is_spoilt = self._is_spoilt, False
        try:
            self._to_check_bytes -= len(self.definition.snapshot(self.machine))
        except StateMachineFailed as error:
            self._is_spoilt = True
            if not was_spoilt:
                return Failed(InvalidState(f"carried out, but no snapshot can be taken now: {error}"))
        return None

    def snapshot(self) -> Slices:
        """Encoded in one go, so exact whatever is applied afterwards.  Raises StateMachineFailed."""
        state, read_again = self.definition.snapshot_to_keep(self.machine)
        self._state_bytes = len(state)
        head = _Head(self.commands, self.machine.now_ms, len(state), FORMAT)
        return Slices(msgspec.msgpack.encode(head), state, read_again)

    def restore(self) -> StoreLoader:
        return _Loader(self)

    def install(self, commands: int, now_ms: int, state: bytes) -> None:
        """Raises StateMachineFailed; then nothing has changed."""
        machine = self.definition.restore(state)
        machine.now_ms = now_ms
        self.machine, self.commands, self._state_bytes = machine, commands, len(state)

    def parts(self) -> Iterator[bytes]:
        """All of the state, where that is possible; else, and for most of the time, only how it came about."""
        if self.definition.declares_its_state and self._state_bytes <= COMPARED_BYTES:
            yield b"state"
        yield from repeat(b"", 1 + self._state_bytes // BYTES_IN_TURN)

    def checksum(self, part: bytes) -> int:
        state = b""
        if part:
            try:
                state = self.definition.snapshot(self.machine)
            except StateMachineFailed:
                state = b"unfit"  # on every replica, until a command mends it
            self._state_bytes = len(state)
        return crc32(state, crc32(b"%d %d" % (self.commands, self.machine.now_ms)))

    def summary(self) -> dict[str, int]:
        return {"commands": self.commands}


class Slices:
    """`quorate.services.api.SnapshotSlices` of bytes that are there already.

    The log is cut once all of them are written, so none is given before it was read again.
    """

    def __init__(self, head: bytes, state: bytes, read_again: Iterator[int]) -> None:
        self._head = head
        self._state = state
        self._read_again = read_again

    def __iter__(self) -> Iterator[bytes]:
        """Raises StateMachineFailed where the state would come back as another one."""
        yield self._head
        begin = 0
        for right_bytes in self._read_again:
            while begin + SLICE_BYTES <= right_bytes:
                yield self._state[begin : begin + SLICE_BYTES]
                begin += SLICE_BYTES
        if begin < len(self._state):
            yield self._state[begin:]

    def close(self) -> None:
        self._state = b""
        self._read_again = iter(())


class _Loader(Generic[M]):
    """`quorate.services.api.StoreLoader`."""

    def __init__(self, store: Store[M]) -> None:
        self._store = store
        self._head: _Head | None = None
        self._state = bytearray()

    def feed(self, slice_: bytes) -> None:
        """Raises UnknownFormat."""
        if self._head is None:
            format_version.check_item(f"the snapshot of {self._store.definition.name}", slice_, 3, 1, FORMAT)
            self._head = msgspec.msgpack.decode(slice_, type=_Head)
        else:
            self._state += slice_

    def finish(self) -> None:
        """Raises ValueError for what is not such a snapshot, StateMachineFailed for one that the class refuses."""
        if self._head is None or len(self._state) != self._head.state_bytes:
            raise ValueError(f"a snapshot with {len(self._state)} bytes of state: expected {self._head}")
        self._store.install(self._head.commands, self._head.now_ms, bytes(self._state))
