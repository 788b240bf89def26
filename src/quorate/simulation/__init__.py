"""Deterministic simulator that runs real nodes and clients on a simulated network, disk and clock.

A run is determined by its seed, so every failure can be replayed exactly. The sub-packages are:

- `runtime`: the scheduler, event loops, machines, network and disks.
- `harness`: the simulated cluster, and the interfaces that faults and workloads use.
- `faults`: the faults that can be injected, and scripted fault scenarios.
- `workloads`: simulated clients and their checks, for each service.
- `invariants`: checkers that observe the replicas during a run.
- `liveness`: the phase in which a healthy core must serve clients while faults last.
- `runner`: single runs, campaigns over many seeds, shrinking and reports.
- `tracing`: event traces and sequence diagrams.
- `user`: simulation of a user's own state machine.

Read `runtime/scheduler.py` first, then `runner/run.py`. The user guide is docs/guides/simulate.md.

The names in `__all__` test your own code in the simulator, and check histories of operations for linearizability. Each
is imported on first use, so that importing one sub-package does not load the whole server.
"""

lazy from quorate.checking.history import HistoryError, JsonValue, Operation, OperationValidator, read_json_lines
lazy from quorate.checking.linearizability import CheckResult, Verdict, check
lazy from quorate.checking.models import IMPOSSIBLE, MODELS, Action, Model
lazy from quorate.simulation.harness.history import ClientHistory, OpenOperation
lazy from quorate.simulation.harness.state_machine_client import StateMachineClient
lazy from quorate.simulation.harness.workload import ClientWorld
lazy from quorate.simulation.user.byte_statemachine import ByteStateMachine
lazy from quorate.simulation.user.replicated import CommandClient
lazy from quorate.simulation.user.runner import Simulate

__all__ = [
    "IMPOSSIBLE",
    "MODELS",
    "Action",
    "ByteStateMachine",
    "CheckResult",
    "ClientHistory",
    "ClientWorld",
    "CommandClient",
    "HistoryError",
    "JsonValue",
    "Model",
    "OpenOperation",
    "Operation",
    "OperationValidator",
    "Simulate",
    "StateMachineClient",
    "Verdict",
    "check",
    "read_json_lines",
]
