"""Tests for simulating user-written state machines and clients: correct ones pass, and bugs are detected."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from dataclasses import replace

import pytest
from examples.simulate_counter import Counter, check_exactly_once, increment, read_final_value

from quorate.checking.history import Operation
from quorate.checking.models import IMPOSSIBLE, Action, Model, State
from quorate.simulation import ClientWorld, Simulate, StateMachineClient
from tests.support.simulation import user_code
from tests.support.simulation.user_code import Failed


def _increment(operation: Operation) -> Action:
    def apply(state: State) -> State:
        assert isinstance(state, int)
        return state + 1 if operation.result in (None, state + 1) else IMPOSSIBLE

    return Action(apply, None)


def _read(operation: Operation) -> Action:
    return Action(lambda state: state if operation.result == state else IMPOSSIBLE, None, mutates=False)


COUNTER = Model("counter", 0, {"increment": _increment, "read": _read}, str)


@pytest.mark.integration
def test_counter_passes_under_all_faults(simulate: Simulate) -> None:
    coverage = simulate(
        client=increment,
        finish=read_final_value,
        state_machine=Counter,
        model=COUNTER,
        check=check_exactly_once,
        seeds=1,
        duration_s=8,
    )
    assert coverage["increment"] and coverage["read"] == 1


@pytest.mark.integration
def test_register_is_linearizable(simulate: Simulate) -> None:
    coverage = simulate(
        user_code.use_register, state_machine=user_code.Register, model="register", seeds=1, duration_s=6
    )
    assert coverage["read"] and coverage["write"] and coverage["cas"]


@pytest.mark.integration
def test_same_seed_gives_same_run() -> None:
    def run_once() -> dict[str, int]:
        return user_code.simulate()(increment, state_machine=Counter, seeds=[5], duration_s=4)

    assert run_once() == run_once()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("machine", "check", "expected_text"),
    [
        (user_code.RandomResultCounter, "state machine agreement", "command 1, b'increment'"),
        (user_code.RaisingCounter, "state machine failed", "ZeroDivisionError: seven"),
        (user_code.LocalClockCounter, "state machine agreement", "commands, the snapshot of node 0 is b'"),
        (user_code.StrResultCounter, "state machine failed", "TypeError: the result must be bytes, got 'no bytes'"),
    ],
)
def test_buggy_state_machine_is_detected(machine: type[Counter], check: str, expected_text: str) -> None:
    with pytest.raises(Failed) as failed:
        user_code.simulate()(increment, state_machine=machine, seeds=1, duration_s=3, faults="none", shrink_tries=2)
    assert f"check    {check}" in str(failed.value)
    assert expected_text in str(failed.value)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("machine", "expected_text"),
    [
        (user_code.IncompleteSnapshotCounter, "returned b'"),
        (user_code.AdditiveRestoreCounter, "was restored from the snapshot b'"),
        (user_code.StaleStateCounter, "was restored from the snapshot b'"),
    ],
)
def test_buggy_snapshot_is_detected(machine: type[Counter], expected_text: str) -> None:
    with pytest.raises(Failed) as failed:
        user_code.simulate()(increment, state_machine=machine, seeds=1, duration_s=8, faults="none", shrink_tries=0)
    assert "check    state machine agreement" in str(failed.value)
    assert expected_text in str(failed.value)


@pytest.mark.integration
def test_final_check_compares_full_states() -> None:
    """Each replica has a unique number that appears in its snapshot but in no result.

    The numbers are unpredictable, because each node creates its store when it becomes a member, in any order.
    """
    numbers = itertools.count()

    class NumberedCounter(Counter):
        """A counter whose snapshot includes a number unique to the instance."""

        def __init__(self) -> None:
            super().__init__()
            self.number = next(numbers)

        def snapshot(self) -> bytes:
            return b"%d of %d" % (self.value, self.number)

    async def increment_once(world: ClientWorld) -> None:
        async with StateMachineClient(world.servers, world.random) as counter:
            await counter.call(b"increment")

    expected_text = (
        r"after 4 commands, the snapshot of node 0 is b'4 of (\d+)' but the snapshot of node 1 is b'4 of (?!\1')\d+'"
    )
    with pytest.raises(Failed, match=expected_text):
        user_code.simulate()(
            increment_once, state_machine=NumberedCounter, seeds=1, duration_s=2, faults="none", shrink_tries=0
        )


@pytest.mark.integration
def test_retry_after_unknown_outcome_is_detected() -> None:
    with pytest.raises(Failed) as failed:
        user_code.simulate()(
            user_code.increment_with_blind_retries,
            finish=read_final_value,
            state_machine=Counter,
            check=check_exactly_once,
            seeds=20,
            duration_s=6,
            faults=["crash", "partition-isolation"],
            shrink_tries=6,
        )
    text = str(failed.value)
    assert "check    user check" in text
    assert "are in doubt, but the" in text
    assert "rerun    pytest here --simulate-seed" in text
    assert "Shrunk in 6 runs:" in text
    assert "return: read: ok" in text, "the diagram must show client operations"
    assert max(map(len, text.splitlines())) < 200
    assert "WARNING" not in text


@pytest.mark.integration
def test_stale_cached_read_fails_linearizability_check() -> None:
    with pytest.raises(Failed, match=r"(?s)check    linearizability.*invalid as a register:.* read from "):
        user_code.simulate()(
            user_code.read_from_cache,
            state_machine=user_code.Register,
            model="register",
            seeds=1,
            duration_s=3,
            faults="none",
            shrink_tries=0,
        )


def test_nondeterministic_user_code_triggers_warning() -> None:
    with pytest.raises(Failed, match="WARNING: repeating the run gave a different result"):
        user_code.simulate()(
            increment, state_machine=user_code.RandomResultCounter, seeds=1, duration_s=1, faults="none", shrink_tries=0
        )


async def _hanging_client(world: ClientWorld) -> None:
    world.progress()
    await asyncio.get_running_loop().create_future()


async def _asserting_client(world: ClientWorld) -> None:
    assert world.servers == ["nowhere"], "a claim of the client's"


async def _failing_client(world: ClientWorld) -> None:
    pytest.fail("the client's own verdict")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("client", "text"),
    [
        (
            _hanging_client,
            r"check    liveness\n  message  timed out after \d+ s waiting for all clients to make progress",
        ),
        (_asserting_client, r"check    client failed\n  message  client-\d: AssertionError: a claim of the client's"),
        (_failing_client, r"check    client failed\n  message  client-\d: Failed: the client's own verdict"),
    ],
)
def test_failing_or_hanging_client_is_a_violation(client: user_code.AnyClient, text: str) -> None:
    with pytest.raises(Failed, match=text):
        user_code.simulate()(client, state_machine=Counter, seeds=1, duration_s=1, faults="none", shrink_tries=0)


def test_finish_sees_writes_of_clients_that_ended_early(simulate: Simulate) -> None:
    final_values: list[bytes] = []

    async def increment_once(world: ClientWorld) -> None:
        async with StateMachineClient(world.servers, world.random) as counter:
            await counter.call(b"increment")

    async def finish(world: ClientWorld) -> None:
        assert world.stopping and world.number == 4 and world.now_s() > 1
        async with StateMachineClient(world.servers, world.random) as counter:
            final_values.append(await counter.call(b"read"))

    simulate(increment_once, finish=finish, state_machine=Counter, seeds=1, duration_s=1, faults="none")
    assert final_values == [b"4"]


def test_run_may_end_before_clients_start(simulate: Simulate) -> None:
    """Shrinking produces such runs."""
    coverage = simulate(
        increment, finish=read_final_value, state_machine=Counter, seeds=1, duration_s=0.1, faults="none"
    )
    assert coverage["read"] == 1


def test_unfinished_operation_is_recorded_with_unknown_outcome() -> None:
    recorded: list[Operation] = []

    async def hang(world: ClientWorld) -> None:
        with world.history.operation("increment"):
            await asyncio.get_running_loop().create_future()

    async def client(world: ClientWorld) -> None:
        hanging = asyncio.get_running_loop().create_task(hang(world))
        await asyncio.sleep(0.1)
        with world.history.operation("read") as operation:
            operation.ok(5)
        assert not hanging.done()

    def check(operations: Sequence[Operation]) -> list[str]:
        recorded.extend(operations)
        return []

    user_code.simulate()(client, state_machine=Counter, check=check, seeds=1, duration_s=1, clients=1, faults="none")
    first, second = recorded
    assert (first.f, first.returned_at, first.process) == ("increment", None, "client-0")
    assert (second.f, second.result, second.process) == ("read", 5, "client-0/2")


@pytest.mark.integration
def test_correct_zookeeper_lock_passes(simulate: Simulate) -> None:
    coverage = simulate(
        user_code.counting_client(user_code.acquire),
        finish=user_code.read_zookeeper,
        service="zookeeper",
        check=check_exactly_once,
        faults=["crash", "delay", "connection-reset", "partition-isolation"],
        seeds=1,
        duration_s=6,
        clients=3,
    )
    assert coverage["locks released"] and coverage["lock was taken"]


@pytest.mark.integration
def test_buggy_zookeeper_lock_is_detected() -> None:
    with pytest.raises(Failed, match=r"check    user check\n  message  two increments returned the same value"):
        user_code.simulate()(
            user_code.counting_client(user_code.acquire_check_then_create),
            finish=user_code.read_zookeeper,
            service="zookeeper",
            check=check_exactly_once,
            faults=["delay"],
            seeds=20,
            duration_s=6,
            clients=3,
            shrink_tries=0,
        )


@pytest.mark.parametrize(("name", "value"), [("model", "stack"), ("faults", "gremlins")])
def test_unknown_model_or_fault_is_rejected(name: str, value: str) -> None:
    with pytest.raises(ValueError, match=f"'{value}': expected"):
        user_code.simulate()(increment, state_machine=Counter, **{name: value})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ({"seeds": 0}, r"no seeds to run \(0\): pass a count of at least 1 or a non-empty list of seeds"),
        ({"seeds": -3}, r"no seeds to run \(-3\): "),
        ({"seeds": []}, r"no seeds to run \(\[\]\): "),
        ({"clients": 0}, "clients is 0; it must be from 1 to 250"),
        ({"clients": -1}, "clients is -1"),
        ({"nodes": 0}, "nodes is 0; it must be from 1 to 9"),
        ({"nodes": 50}, "nodes is 50"),
        ({"protocol": "chubby"}, "protocol: unknown protocol 'chubby': expected raft"),
        ({"duration_s": 0}, "duration_s is 0; it must be more than 0"),
        ({"duration_s": -1}, "duration_s is -1"),
        ({"duration_s": float("nan")}, "duration_s is nan"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, object], expected_error: str) -> None:
    with pytest.raises(ValueError, match=expected_error):
        user_code.simulate()(increment, state_machine=Counter, **options)  # type: ignore[arg-type]


def test_empty_command_line_seeds_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"no seeds to run \(none given on the command line\)"):
        replace(user_code.simulate(), _seeds=())(increment, state_machine=Counter)


@pytest.mark.integration
def test_check_may_return_single_string() -> None:
    def return_string(_: object) -> str:
        return "wrong all over"

    with pytest.raises(Failed, match="  message  wrong all over\n"):
        user_code.simulate()(
            increment, state_machine=Counter, check=return_string, seeds=1, duration_s=1, faults="none", shrink_tries=0
        )


def test_simulate_rejects_running_event_loop() -> None:
    async def test() -> None:
        user_code.simulate()(increment, state_machine=Counter, seeds=1)

    with pytest.raises(RuntimeError, match="call it from a synchronous test"):
        asyncio.run(test())
