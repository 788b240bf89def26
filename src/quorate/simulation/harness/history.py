"""Records the operations of simulated clients as a history for the linearizability checker.

    with world.history.operation("increment") as operation:
        operation.ok(int(await counter.call(b"increment")))

The operations are those of `quorate.checking.history`. An operation that definitely failed is omitted. If an
exception leaves the block, `Refused` counts as a definite failure, and any other exception as an unknown outcome. The
exception propagates in both cases.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable
from types import TracebackType
from typing import Protocol

from quorate.checking.history import JsonValue, Operation
from quorate.errors import Refused
from quorate.simulation.runtime.machine import Machine


class TraceRecorder(Protocol):
    """A callback that records an event in the run's trace, if the run is traced."""

    def __call__(self, machine: Machine, kind: str, text: str) -> None: ...


class RunHistory:
    """The operations that all clients of one simulated run have recorded for the linearizability checker."""

    def __init__(self, coverage: Counter[str], record_trace: TraceRecorder) -> None:
        self.coverage = coverage
        self.record_trace = record_trace
        self.last_number = 0
        self.operations: list[Operation] = []
        """Finished operations in order of completion, except those that definitely failed."""
        self.in_flight: dict[int, OpenOperation] = {}
        """Unfinished operations by number. If one never finishes, its outcome is unknown."""

    def all_operations(self) -> list[Operation]:
        """Return the finished and unfinished operations in order of invocation."""
        unfinished = [operation._as_operation(None) for operation in self.in_flight.values()]
        return sorted([*self.operations, *unfinished], key=lambda operation: operation.line)


class ClientHistory:
    """Records one simulated client's operations for the linearizability checker. It is `ClientWorld.history`."""

    def __init__(self, run: RunHistory, machine: Machine, progress: Callable[[], None]) -> None:
        self._run = run
        self._machine = machine
        self._progress = progress
        """Called for each operation that succeeds."""
        self._free_processes: list[str] = []
        self._process_count = 0

    def operation(self, f: str, argument: JsonValue = None, *, key: str | None = None) -> OpenOperation:
        """Return a context manager that records one operation, which is invoked when the block is entered.

        A client's operations can overlap. Those that do are recorded as if different clients had made them.

        Args:
            f: Name of the operation. The model defines the valid names.
            argument: The operation's input.
            key: The key that the operation accesses, if any.
        """
        return OpenOperation(self, f, argument, key)

    def _acquire_process(self) -> str:
        """Return a history process name that has no operation in flight.

        Each process may run only one operation at a time.
        """
        if self._free_processes:
            return self._free_processes.pop()
        self._process_count += 1
        name = self._machine.name
        return name if self._process_count == 1 else f"{name}/{self._process_count}"

    def _release_process(self, process: str) -> None:
        self._free_processes.append(process)


class _Outcome(enum.Enum):
    """How a simulated client's recorded operation ended: success, definite failure or unknown."""

    OK = "ok"
    FAIL = "fail"
    UNKNOWN = "unknown"


class OpenOperation:
    """A simulated client's operation whose outcome is not yet recorded in the history.

    Call `ok`, `fail` or `unknown` exactly once before the block ends.
    """

    def __init__(self, client: ClientHistory, f: str, argument: JsonValue, key: str | None) -> None:
        self._client = client
        self._f = f
        self._argument = argument
        self._key = key
        self._process = ""
        self._number = 0
        self._invoked_at_s = 0.0
        self._result: JsonValue = None
        self._outcome: _Outcome | None = None

    def __enter__(self) -> OpenOperation:
        client, run = self._client, self._client._run
        run.last_number += 1
        self._number = run.last_number
        self._process = client._acquire_process()
        self._invoked_at_s = client._machine.true_s()
        run.in_flight[self._number] = self
        run.record_trace(client._machine, "invoke", self._describe())
        return self

    def ok(self, result: JsonValue = None) -> None:
        """Record that the operation succeeded with `result`."""
        self._finish(_Outcome.OK, result)

    def fail(self) -> None:
        """Record that the operation did not take effect, and never will."""
        self._finish(_Outcome.FAIL)

    def unknown(self) -> None:
        """Record that the operation may have taken effect, or may still do so."""
        self._finish(_Outcome.UNKNOWN)

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._outcome is None:
            if exc_type is None:
                raise RuntimeError(f"{self._describe()}: the block ended without ok(), fail() or unknown()")
            self._finish(_Outcome.FAIL if issubclass(exc_type, Refused) else _Outcome.UNKNOWN)

    def _as_operation(self, returned_at_s: float | None) -> Operation:
        """Return the record for the checker. A `returned_at_s` of None means that the outcome is unknown."""
        return Operation(
            self._process,
            self._f,
            self._key,
            self._argument,
            self._result,
            self._invoked_at_s,
            returned_at_s,
            self._number,
        )

    def _finish(self, outcome: _Outcome, result: JsonValue = None) -> None:
        if self._outcome is not None:
            raise RuntimeError(
                f"{self._describe()}: the outcome was recorded twice, as {self._outcome.value} and {outcome.value}"
            )
        self._outcome, self._result = outcome, result
        if not self._client._machine.alive:
            # The run is over, and its abandoned coroutines are being garbage-collected.
            return
        client, run = self._client, self._client._run
        del run.in_flight[self._number]
        outcome_text = outcome.value if result is None else f"{outcome.value} {result!r}"
        run.record_trace(client._machine, "return", f"{self._describe()}: {outcome_text}")
        if outcome is _Outcome.UNKNOWN:
            run.operations.append(self._as_operation(None))
            run.coverage["unknown outcomes"] += 1
            return
        client._release_process(self._process)
        if outcome is _Outcome.FAIL:
            run.coverage["failed operations"] += 1
            return
        run.operations.append(self._as_operation(client._machine.true_s()))
        run.coverage["operations"] += 1
        run.coverage[self._f] += 1
        client._progress()

    def _describe(self) -> str:
        key = "" if self._key is None else f" {self._key}"
        argument = "" if self._argument is None else f" {self._argument!r}"
        return f"{self._f}{key}{argument}"
