"""Runs a user's state machine as a simulated service, and compares results and snapshots across replicas and restores.

Two checks are made in addition to those on the clients' histories:

- "state machine agreement": A command gives the same result on every replica, also after a restart. Replicas that have
  applied the same number of commands have equal snapshots. A restored state machine produces the snapshot that it was
  restored from.
- "state machine failed": The state machine raised an exception or returned something other than bytes.

Restarts and lagging nodes cause only a few restores per run. Each replica therefore also takes a snapshot periodically,
restores it into a second instance and continues with that instance. Different replicas do this at different commands.
This quickly exposes state that `snapshot` omits or that `restore` fails to reset.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from struct import Struct
from typing import Final, NoReturn

from quorate.common.runtime.format_version import FIRST
from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service, SnapshotChunks, SnapshotLoader
from quorate.services.common.snapshot_loaders import BlobLoader
from quorate.simulation.harness.framed_wire import describe
from quorate.simulation.harness.workload import Scenario, SimulatedService
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.violation import Violation, format_error
from quorate.simulation.user.byte_statemachine import ByteStateMachine
from quorate.simulation.user.frontend import StateMachineFrontend
from quorate.simulation.user.replicated import as_byte_factory
from quorate.statemachine.base import StateMachine

SERVICE_NAME: Final = "statemachine"
CHUNK_BYTES: Final = 1 << 16
SNAPSHOT_HEADER: Final = Struct(">QQ")
"""The header of a snapshot: the number of applied commands and the size of the state machine's data in bytes."""
SWAP_INTERVAL_COMMANDS: Final = 60
"""The number of commands after which a replica switches to its other instance, restored from a snapshot."""
MAX_SHOWN_BYTES: Final = 200
"""The number of bytes of a command, result or snapshot that a violation message shows."""


@dataclass(frozen=True, slots=True)
class _AppliedCommand:
    """A simulated state machine command with its timestamp and one node's result, kept to compare replicas."""

    node: NodeId
    command: bytes
    time_ms: int
    result: bytes


@dataclass(slots=True)
class ReplicaComparator:
    """Detects nondeterminism in a user's state machine by comparing simulated replicas' results and snapshots.

    The reference is the first replica to reach each command.
    """

    state_checker: StateHashChecker
    _applied: dict[int, _AppliedCommand] = field(default_factory=dict)
    """The first application of each command, by sequence number."""
    _states: dict[int, tuple[NodeId, bytes]] = field(default_factory=dict)
    """The first (node, snapshot) seen for each number of applied commands."""

    def check_command(self, applied_count: int, applied: _AppliedCommand) -> None:
        first = self._applied.setdefault(applied_count, applied)
        if (first.command, first.time_ms) != (applied.command, applied.time_ms):
            self._report_divergence(f"command {applied_count} differs between replicas: {first} versus {applied}")
        elif first.result != applied.result:
            self._report_divergence(
                f"command {applied_count}, {_format_bytes(applied.command)} at {applied.time_ms} ms, returned "
                f"{_format_bytes(first.result)} on node {first.node} but {_format_bytes(applied.result)} on node "
                f"{applied.node}"
            )

    def check_snapshot(self, node: NodeId, applied_count: int, state: bytes) -> None:
        first_node, expected = self._states.setdefault(applied_count, (node, state))
        if expected != state:
            self._report_divergence(
                f"after {applied_count} commands, the snapshot of node {first_node} is "
                f"{_format_bytes(expected, state)} but the snapshot of node {node} is "
                f"{_format_bytes(state, expected)}"
            )

    def report_restore_mismatch(self, node: NodeId, applied_count: int, state: bytes, restored: bytes) -> None:
        self._report_divergence(
            f"after {applied_count} commands, node {node} was restored from the snapshot "
            f"{_format_bytes(state, restored)} but then produced the snapshot {_format_bytes(restored, state)}"
        )

    def _report_divergence(self, text: str) -> None:
        self.state_checker.report_violation("state machine agreement", text)

    def report_exception(self, node: NodeId, operation: str, error: Exception) -> NoReturn:
        """Report an exception from the state machine and raise a `Violation`, which stops the node or the final check.

        Only the first reported violation of a run counts.
        """
        violation = Violation("state machine failed", f"node {node}, {operation}: {format_error(error)}")
        self.state_checker.report_violation(violation.check, violation.text)
        raise violation from error


def _format_bytes(data: bytes, other: bytes = b"") -> str:
    """Return the repr of `data`. Long data is cut to the region where it first differs from `other`."""
    if len(data) <= MAX_SHOWN_BYTES:
        return repr(data)
    first_difference = next(
        (offset for offset, (byte, other_byte) in enumerate(zip(data, other, strict=False)) if byte != other_byte), 0
    )
    begin = max(0, min(first_difference - MAX_SHOWN_BYTES // 2, len(data) - MAX_SHOWN_BYTES))
    return f"{data[begin : begin + MAX_SHOWN_BYTES]!r} (from byte {begin} of {len(data)})"


class StateMachineStore:
    """A simulator `Store` that wraps a user's state machine and reports its results and snapshots for comparison."""

    format: Final = 1

    def __init__(self, create: Callable[[], ByteStateMachine], node: NodeId, comparator: ReplicaComparator) -> None:
        self.cluster_format = FIRST
        self.applied_count = 0
        """The number of commands applied so far."""
        self._machine = create()
        self._standby = create()
        """The instance that takes over at the next swap. It is either new or still holds its state from its last
        use.
        """
        self._node = node
        self._comparator = comparator
        self._swap_offset = 17 * node % SWAP_INTERVAL_COMMANDS

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[bytes]:
        results = []
        for command in commands:
            try:
                result = self._machine.apply(command, time_ms)
            except Exception as error:
                self._comparator.report_exception(self._node, f"apply({_format_bytes(command)}, {time_ms})", error)
            if not isinstance(result, bytes):
                error = TypeError(f"the result must be bytes, got {result!r}")
                self._comparator.report_exception(self._node, f"apply({_format_bytes(command)}, {time_ms})", error)
            self.applied_count += 1
            self._comparator.check_command(self.applied_count, _AppliedCommand(self._node, command, time_ms, result))
            results.append(result)
            if self.applied_count % SWAP_INTERVAL_COMMANDS == self._swap_offset:
                self._swap_instances()
        return results

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Do nothing: only the state machine under test can interpret its commands."""

    def _swap_instances(self) -> None:
        """Restore the standby instance from a snapshot of the active one, and make it the active instance."""
        state = self._take_snapshot()
        self._machine, self._standby = self._standby, self._machine
        self._restore(state)
        restored = self._take_snapshot()
        if restored != state:
            self._comparator.report_restore_mismatch(self._node, self.applied_count, state, restored)

    def check_state(self) -> bytes:
        """Take a snapshot, compare it with those of the other replicas, and return it."""
        state = self._take_snapshot()
        self._comparator.check_snapshot(self._node, self.applied_count, state)
        return state

    def snapshot(self) -> SnapshotChunks:
        """Return the snapshot as chunks. It is serialized in a single call, so later commands cannot affect it."""
        state = self.check_state()
        data = SNAPSHOT_HEADER.pack(self.applied_count, len(state)) + state
        return (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))

    def restore(self) -> SnapshotLoader:
        return BlobLoader(self._load)

    def _load(self, data: bytes) -> None:
        if len(data) < SNAPSHOT_HEADER.size:
            raise ValueError(f"the snapshot has {len(data)} bytes, expected at least {SNAPSHOT_HEADER.size}")
        applied_count, size = SNAPSHOT_HEADER.unpack_from(data)
        state = data[SNAPSHOT_HEADER.size :]
        if len(state) != size:
            raise ValueError(f"the snapshot has {len(state)} bytes of state, expected {size}")
        self.install(applied_count, state)

    def install(self, applied_count: int, state: bytes) -> None:
        """Restore the state from a snapshot, and check that the restored state produces the same snapshot."""
        self._restore(state)
        self.applied_count = applied_count
        restored = self.check_state()
        if restored != state:
            self._comparator.report_restore_mismatch(self._node, applied_count, state, restored)

    def _take_snapshot(self) -> bytes:
        try:
            state = self._machine.snapshot()
        except Exception as error:
            self._comparator.report_exception(self._node, "snapshot()", error)
        if not isinstance(state, bytes):
            self._comparator.report_exception(
                self._node, "snapshot()", TypeError(f"the result must be bytes, got {state!r}")
            )
        return state

    def _restore(self, state: bytes) -> None:
        try:
            self._machine.restore(state)
        except Exception as error:
            self._comparator.report_exception(self._node, f"restore({_format_bytes(state)})", error)

    def checksum_parts(self) -> Iterator[bytes]:
        """Return no parts, because the simulator already compares the replicas after every command."""
        return iter(())

    def checksum(self, part: bytes) -> int:
        raise AssertionError("this store has no checksum parts")

    def stats(self) -> dict[str, int]:
        return {"commands": self.applied_count}


def simulated_state_machine(
    create: Callable[[], ByteStateMachine | StateMachine], scenario: Scenario
) -> SimulatedService:
    """Return the service that runs a user's state machine in the simulator, for one run."""
    create_machine = as_byte_factory(create)
    comparator_for = cache(ReplicaComparator)

    def create_service(node: NodeId, checker: StateHashChecker) -> Service:
        return Service(
            SERVICE_NAME,
            lambda: StateMachineStore(create_machine, node, comparator_for(checker)),
            lambda store, group, config: StateMachineFrontend(group, config),
        )

    return SimulatedService(SERVICE_NAME, create_service, describe, lambda _: scenario)
