"""Simulate code of your own: a replicated state machine, or clients.  See docs/simulation_own.md."""

from quorate.errors import OutcomeUnknown, Refused
from quorate.simulation.framed_client import StateMachineClient
from quorate.simulation.own.byte_statemachine import ByteStateMachine
from quorate.simulation.own.replicated import CommandClient
from quorate.simulation.own.trial import Simulate
from quorate.simulation.scenario import ClientWorld

__all__ = [
    "ByteStateMachine",
    "ClientWorld",
    "CommandClient",
    "OutcomeUnknown",
    "Refused",
    "Simulate",
    "StateMachineClient",
]
