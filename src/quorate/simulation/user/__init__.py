"""Simulate code of your own: a replicated state machine, or clients.  See docs/simulation_own.md."""

from quorate.errors import OutcomeUnknown, Refused
from quorate.simulation.harness.framed_client import StateMachineClient
from quorate.simulation.harness.scenario import ClientWorld
from quorate.simulation.user.byte_statemachine import ByteStateMachine
from quorate.simulation.user.replicated import CommandClient
from quorate.simulation.user.runner import Simulate

__all__ = [
    "ByteStateMachine",
    "ClientWorld",
    "CommandClient",
    "OutcomeUnknown",
    "Refused",
    "Simulate",
    "StateMachineClient",
]
