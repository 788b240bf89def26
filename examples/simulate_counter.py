"""Example: test a replicated counter in the fault simulator. Copy this file to test your own state machine.

    pip install . pytest        # in a checkout of Quorate
    pytest examples/simulate_counter.py
    pytest examples/simulate_counter.py --simulate-seeds 200

Each seed simulates a cluster of three complete nodes and determines its crashes, partitions, power failures, disk
faults and clock faults. docs/guides/simulate-your-code.md explains how to read and debug a failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from quorate import OutcomeUnknown, Refused
from quorate.simulation import ClientWorld, Operation, Simulate, StateMachineClient


class Counter:
    """The replicated state machine: a counter.

    It must be deterministic, so it may use only its own state, the command and the time that is passed in.
    """

    def __init__(self) -> None:
        self.value = 0

    def apply(self, command: bytes, time_ms: int) -> bytes:
        if command == b"increment":
            self.value += 1
        return str(self.value).encode()

    def snapshot(self) -> bytes:
        return str(self.value).encode()

    def restore(self, data: bytes) -> None:
        self.value = int(data)


async def increment(world: ClientWorld) -> None:
    """Increment the counter until the run ends. Every simulated client runs this function."""
    async with StateMachineClient(world.servers, world.random) as counter:
        while not world.stopping:
            try:
                with world.history.operation("increment") as operation:
                    operation.ok(int(await counter.call(b"increment")))
            except Refused:
                pass  # The command was definitely not applied, so the next iteration can try again.
            except OutcomeUnknown:
                pass  # The command may have been applied. Retrying it could count it twice.
            await asyncio.sleep(world.random.uniform(0.0, 0.1))


async def read_final_value(world: ClientWorld) -> None:
    """Read the counter once, after all faults have healed and all clients have finished."""
    async with StateMachineClient(world.servers, world.random) as counter:
        with world.history.operation("read") as operation:
            operation.ok(int(await counter.call(b"read")))


def check_exactly_once(operations: Sequence[Operation]) -> Iterator[str]:
    """Check the recorded history, and yield a message for each violation."""
    completed = [op for op in operations if op.f == "increment" and op.returned_at is not None]
    in_doubt = [op for op in operations if op.f == "increment" and op.returned_at is None]
    values = [op.result for op in completed]
    if len(set(map(str, values))) < len(values):
        yield f"two increments returned the same value: {values}"
    for read in operations:
        if read.f == "read" and isinstance(read.result, int):
            if read.result < len(completed):
                yield f"{len(completed)} increments succeeded, but the counter is {read.result}"
            if read.result > len(completed) + len(in_doubt):
                yield (
                    f"{len(completed)} increments succeeded and {len(in_doubt)} are in doubt, but the counter is "
                    f"{read.result}"
                )


def test_counter(simulate: Simulate) -> None:
    coverage = simulate(
        client=increment,
        finish=read_final_value,
        check=check_exactly_once,
        state_machine=Counter,
        seeds=20,
    )
    # A passing test proves little unless faults actually occurred.
    assert coverage["increment"] and coverage["unknown outcomes"] and coverage["crashes"]
