"""The `Store` for a user's `StateMachine`: applies commands, verifies snapshots and copies query results."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Final, Generic, TypeAlias, TypeVar
from zlib import crc32

import msgspec

from quorate.common.runtime import format_version
from quorate.errors import CommandError, InvalidState, StateMachineFailed
from quorate.services.api import SnapshotChunks, SnapshotLoader
from quorate.statemachine.base import StateMachine, call_read_only
from quorate.statemachine.commands import CommandCall, CommandCodec
from quorate.statemachine.state_codec import StateCodec

M = TypeVar("M", bound=StateMachine)

SNAPSHOT_CHUNK_BYTES: Final = 1 << 16

MAX_CHECKSUM_STATE_BYTES: Final = 1 << 20
"""A larger state is not compared with other replicas, because encoding it in one step would block the event loop."""
CHECKSUM_BYTES_PER_ROUND: Final = 1 << 14
"""The average number of state bytes that are encoded per checksum round. A larger state is compared proportionally less
often.
"""

VALIDATION_BUDGET_BYTES: Final = 1 << 16
"""After startup, the state is validated after every command until this many bytes have been encoded. From then on, it
is validated only by snapshots.
"""

SNAPSHOT_FORMAT: Final = 2

_IMMUTABLE_TYPES: Final = (type(None), bool, int, float, str, bytes)


@dataclass(frozen=True, slots=True)
class CommandFailure:
    """The result of applying a user's state machine command that deliberately raised a `CommandError`."""

    error: CommandError


Result: TypeAlias = Any
"""The return value of a command, or a `CommandFailure`."""


class _SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first chunk of a user state machine's snapshot: its applied count, time, state size and format."""

    applied_count: int
    """The number of commands applied so far."""
    now_ms: int
    state_bytes: int
    """The size of the state that follows this header."""
    format: int
    """This field has the same position in every format."""


class MachineDefinition(Generic[M]):
    """Validates a user's state machine class, and runs commands and snapshots on its instances."""

    def __init__(self, factory: Callable[[], M]) -> None:
        """Create a sample instance, and check that it survives a snapshot and a restore.

        Raises `TypeError` if the class cannot be replicated. Exceptions from `factory` are propagated.
        """
        self.factory = factory
        sample = factory()
        if not isinstance(sample, StateMachine):
            raise TypeError(f"{type(sample).__name__} is not a subclass of quorate.StateMachine")
        self.machine_type = type(sample)
        self.name = self.machine_type.__name__
        self.command_codec = CommandCodec(self.machine_type)
        has_custom_methods = [
            callable(inspect.getattr_static(self.machine_type, name, None)) for name in ("snapshot", "restore")
        ]
        if any(has_custom_methods) and not all(has_custom_methods):
            raise TypeError(f"{self.name} has only one of snapshot() and restore(): implement both, or neither")
        self._state_codec = None if all(has_custom_methods) else StateCodec(self.machine_type)
        self.has_declared_state = self._state_codec is not None
        self.format = (
            crc32(self._state_codec.schema_text.encode(), SNAPSHOT_FORMAT)
            if self._state_codec is not None
            else SNAPSHOT_FORMAT
        )
        """Identifies the checksum format. It includes the declared types, so that nodes whose classes differ, as during
        an upgrade, do not compare checksums.
        """
        try:
            data = self.snapshot(sample)
            restored = self.restore(data)
            if self._state_codec is not None and self.snapshot(restored) != data:
                raise TypeError(f"{self.name} would have a different state after being restored from a snapshot")
        except StateMachineFailed as error:
            raise TypeError(str(error)) from error

    def snapshot(self, machine: M) -> bytes:
        """Return the encoded state of `machine`. Raises `StateMachineFailed`."""
        if self._state_codec is not None:
            return self._state_codec.encode(machine)
        try:
            data = machine.snapshot()  # type: ignore[attr-defined]
        except Exception as error:
            raise StateMachineFailed(f"{self.name}.snapshot() raised {_describe_error(error)}") from error
        if not isinstance(data, bytes):
            raise StateMachineFailed(f"{self.name}.snapshot() returned {type(data).__name__}, not bytes")
        return data

    def restore(self, data: bytes) -> M:
        """Return a new instance with the state from a snapshot. Raises `StateMachineFailed`."""
        machine = self.factory()
        if self._state_codec is not None:
            self._state_codec.decode(machine, data)
            return machine
        try:
            machine.restore(data)  # type: ignore[attr-defined]
        except Exception as error:
            raise StateMachineFailed(f"{self.name}.restore() raised {_describe_error(error)}") from error
        return machine

    def snapshot_and_verify(self, machine: M) -> tuple[bytes, Iterator[int]]:
        """Return the encoded state, and an iterator that verifies it and yields the number of bytes verified so far.

        Both this method and the iterator can raise `StateMachineFailed`.
        """
        if self._state_codec is not None:
            return self._state_codec.encode_and_verify(machine)
        data = self.snapshot(machine)
        # A custom `snapshot` may return different bytes for equal states, so only check that `restore` succeeds.
        return data, (len(data) for restored in map(self.restore, [data]))

    def run(self, machine: M, command: bytes, time_ms: int) -> Result:
        """Apply one encoded command to `machine`, and return its result. Raises `StateMachineFailed`."""
        try:
            call = self.command_codec.decode(command)
        except ValueError as error:
            raise StateMachineFailed(
                f"a command in the log is incompatible with the class: {error}; do the nodes run different versions "
                "of it?"
            ) from error
        machine.now_ms = time_ms
        try:
            result = call.run(machine)
        except CommandError as error:
            return self._to_failure(call, error)
        except KeyboardInterrupt:
            raise  # caused by the user, not by the command
        except BaseException as error:  # `SystemExit` and `CancelledError` also leave the command half applied
            raise StateMachineFailed(
                f"{call} raised {_describe_error(error)}: to report an error to the caller, raise a "
                "quorate.CommandError"
            ) from error
        try:
            # Copy the result now, because it may refer to state that the next command changes.
            return copy_value(result)
        except Exception as error:
            raise StateMachineFailed(
                f"{call} returned a {type(result).__name__}, which cannot be copied: {_describe_error(error)}"
            ) from error

    def _to_failure(self, call: CommandCall, error: CommandError) -> CommandFailure:
        """Detach `error` from the state machine and wrap it as a result. Raises `StateMachineFailed`."""
        try:
            detach_error(error)
        except Exception as copy_error:
            raise StateMachineFailed(
                f"{call} raised {type(error).__name__} with data that cannot be copied: {_describe_error(copy_error)}"
            ) from copy_error
        # The tracebacks would hold references to the state machine itself.
        error.__cause__ = error.__context__ = None
        return CommandFailure(error.with_traceback(None))


def copy_value(value: Any) -> Any:
    """Return a deep copy of `value` that later changes to the state machine cannot affect."""
    return value if type(value) in _IMMUTABLE_TYPES else copy.deepcopy(value)


def run_query(machine: M, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run a read-only function on `machine`, and return a copy of its result.

    If the function raises an exception, the exception's data is copied too. Raises `InvalidCommand` if the function
    calls a command.
    """
    try:
        return copy_value(call_read_only(machine, function, *args, **kwargs))
    except Exception as error:
        detach_error(error)
        raise


def detach_error(error: Exception) -> None:
    """Replace the arguments and attributes of `error` with deep copies, so that it shares nothing with the state."""
    args, attributes = copy.deepcopy((error.args, vars(error)))
    error.args = args
    vars(error).update(attributes)


def _describe_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


class StateMachineStore(Generic[M]):
    """The `quorate.services.api.Store` that holds one replica's instance of a user's state machine."""

    def __init__(self, definition: MachineDefinition[M]) -> None:
        self.definition = definition
        self.machine = definition.factory()
        self.cluster_format = format_version.FIRST
        self.format = definition.format
        self.applied_count = 0
        """The number of commands applied so far."""
        self._state_bytes = 0
        """The size of the state when it was last snapshotted, checksummed or restored."""
        self._validation_budget_bytes = VALIDATION_BUDGET_BYTES if definition.has_declared_state else 0
        self._is_state_invalid = False
        """Whether the state violates its declaration. The caller whose command caused this has been notified."""

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply the commands in order and return their results. Raises `StateMachineFailed`, which stops the node."""
        results = []
        for command in commands:
            result = self.definition.run(self.machine, command, time_ms)
            self.applied_count += 1
            results.append((self._validate_state() if self._validation_budget_bytes > 0 else None) or result)
        return results

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Do nothing, because `apply` never skips a command that is incompatible with the class.

        It stops the node instead.
        """

    def _validate_state(self) -> CommandFailure | None:
        """Return an `InvalidState` failure if the command that was just applied made the state unserializable."""
        was_invalid, self._is_state_invalid = self._is_state_invalid, False
        try:
            self._validation_budget_bytes -= len(self.definition.snapshot(self.machine))
        except StateMachineFailed as error:
            self._is_state_invalid = True
            if not was_invalid:
                return CommandFailure(
                    InvalidState(
                        f"the command was applied, but the state can no longer be saved in a snapshot: {error}"
                    )
                )
        return None

    def snapshot(self) -> SnapshotChunks:
        """Encode the whole state in one step, so that later commands cannot affect the snapshot.

        Raises `StateMachineFailed`.
        """
        state, verification = self.definition.snapshot_and_verify(self.machine)
        self._state_bytes = len(state)
        header = _SnapshotHeader(self.applied_count, self.machine.now_ms, len(state), SNAPSHOT_FORMAT)
        return _verified_chunks(msgspec.msgpack.encode(header), state, verification)

    def restore(self) -> SnapshotLoader:
        return _StateLoader(self)

    def install(self, applied_count: int, now_ms: int, state: bytes) -> None:
        """Replace the state machine with one restored from `state`. On `StateMachineFailed`, nothing has changed."""
        machine = self.definition.restore(state)
        machine.now_ms = now_ms
        self.machine, self.applied_count, self._state_bytes = machine, applied_count, len(state)

    def checksum_parts(self) -> Iterator[bytes]:
        """Yield the parts to compare between replicas.

        The first part is the whole state, if it is declared and small enough. The other parts are empty, and cover only
        the command count and the time. Their number grows with the state, which limits how often the state is encoded.
        """
        if self.definition.has_declared_state and self._state_bytes <= MAX_CHECKSUM_STATE_BYTES:
            yield b"state"
        yield from repeat(b"", 1 + self._state_bytes // CHECKSUM_BYTES_PER_ROUND)

    def checksum(self, part: bytes) -> int:
        state = b""
        if part:
            try:
                state = self.definition.snapshot(self.machine)
            except StateMachineFailed:
                state = b"unfit"  # the same on every replica, until a command makes the state valid again
            self._state_bytes = len(state)
        return crc32(state, crc32(b"%d %d" % (self.applied_count, self.machine.now_ms)))

    def stats(self) -> dict[str, int]:
        return {"commands": self.applied_count}


def _verified_chunks(header: bytes, state: bytes, verification: Iterator[int]) -> Generator[bytes]:
    """Yield the header and the state, and raise `StateMachineFailed` if the state would not be restored identically.

    The log is compacted once all chunks have been written, so the snapshot must be known to be restorable by then.
    """
    yield header
    offset = 0
    for verified_bytes in verification:
        while offset + SNAPSHOT_CHUNK_BYTES <= verified_bytes:
            yield state[offset : offset + SNAPSHOT_CHUNK_BYTES]
            offset += SNAPSHOT_CHUNK_BYTES
    if offset < len(state):
        yield state[offset:]


class _StateLoader(Generic[M]):
    """A `SnapshotLoader` that collects the chunks of a user state machine's snapshot and installs the state."""

    def __init__(self, store: StateMachineStore[M]) -> None:
        self._store = store
        self._header: _SnapshotHeader | None = None
        self._state = bytearray()

    def feed(self, chunk: bytes) -> None:
        """Add the next chunk, the first of which is the header. Raises `UnknownFormatError`."""
        if self._header is None:
            format_version.check_array_item(f"the snapshot of {self._store.definition.name}", chunk, 3, SNAPSHOT_FORMAT)
            self._header = msgspec.msgpack.decode(chunk, type=_SnapshotHeader)
        else:
            self._state += chunk

    def finish(self) -> None:
        """Install the snapshot.

        Raises `ValueError` if it is incomplete, or `StateMachineFailed` if the class cannot restore it.
        """
        if self._header is None or len(self._state) != self._header.state_bytes:
            raise ValueError(
                f"the snapshot has {len(self._state)} bytes of state, which does not match its header {self._header}"
            )
        self._store.install(self._header.applied_count, self._header.now_ms, bytes(self._state))
