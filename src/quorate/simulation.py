"""Tests your own code in the deterministic simulator, and checks histories of operations for linearizability.

This module is provisional: see docs/reference/stability.md.
"""

from quorate.checking.history import HistoryError, JsonValue, Operation, OperationValidator, read_json_lines
from quorate.checking.linearizability import CheckResult, Verdict, check
from quorate.checking.models import IMPOSSIBLE, MODELS, Action, Model
from quorate.lab.simulation.harness.history import ClientHistory, OpenOperation
from quorate.lab.simulation.harness.state_machine_client import StateMachineClient
from quorate.lab.simulation.harness.workload import ClientWorld
from quorate.lab.simulation.user.byte_statemachine import ByteStateMachine
from quorate.lab.simulation.user.replicated import CommandClient
from quorate.lab.simulation.user.runner import Simulate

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
