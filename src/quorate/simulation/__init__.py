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

from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from quorate.checking.history import HistoryError, JsonValue, Operation, OperationValidator, read_json_lines
    from quorate.checking.linearizability import CheckResult, Verdict, check
    from quorate.checking.models import IMPOSSIBLE, MODELS, Action, Model
    from quorate.simulation.harness.history import ClientHistory, OpenOperation
    from quorate.simulation.harness.state_machine_client import StateMachineClient
    from quorate.simulation.harness.workload import ClientWorld
    from quorate.simulation.user.byte_statemachine import ByteStateMachine
    from quorate.simulation.user.replicated import CommandClient
    from quorate.simulation.user.runner import Simulate

_NAMES_BY_MODULE: Final = MappingProxyType(
    {
        "quorate.checking.history": ("HistoryError", "JsonValue", "Operation", "OperationValidator", "read_json_lines"),
        "quorate.checking.linearizability": ("CheckResult", "Verdict", "check"),
        "quorate.checking.models": ("IMPOSSIBLE", "MODELS", "Action", "Model"),
        "quorate.simulation.harness.history": ("ClientHistory", "OpenOperation"),
        "quorate.simulation.harness.state_machine_client": ("StateMachineClient",),
        "quorate.simulation.harness.workload": ("ClientWorld",),
        "quorate.simulation.user.byte_statemachine": ("ByteStateMachine",),
        "quorate.simulation.user.replicated": ("CommandClient",),
        "quorate.simulation.user.runner": ("Simulate",),
    }
)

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


def __dir__() -> list[str]:
    """Include the lazily imported names, so that tab completion finds them."""
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept every misspelled name

    def __getattr__(name: str) -> Any:
        from importlib import import_module

        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                return getattr(import_module(module), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
