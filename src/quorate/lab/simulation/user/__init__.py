"""Public API for testing your own state machine or client code in the deterministic simulator.

Start with `Simulate` in the `runner` module, which pytest provides as the `simulate` fixture. See
docs/guides/simulate-your-code.md for a guide.
"""

from quorate.errors import OutcomeUnknown, Refused
from quorate.lab.simulation.harness.state_machine_client import StateMachineClient
from quorate.lab.simulation.harness.workload import ClientWorld
from quorate.lab.simulation.user.byte_statemachine import ByteStateMachine
from quorate.lab.simulation.user.replicated import CommandClient
from quorate.lab.simulation.user.runner import Simulate

__all__ = [
    "ByteStateMachine",
    "ClientWorld",
    "CommandClient",
    "OutcomeUnknown",
    "Refused",
    "Simulate",
    "StateMachineClient",
]
