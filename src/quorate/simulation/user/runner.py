"""The `simulate` pytest fixture, which runs a user's scenario with many seeds, and shrinks and reports a failure.

Unlike `quorate simulate`, it runs the seeds one by one in the current process, so the test's functions and classes do
not have to be importable by worker processes.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn

from quorate.checking.history import Operation
from quorate.checking.models import MODELS, Model
from quorate.common.duration import Duration, to_seconds
from quorate.common.text import split_list
from quorate.simulation.faults import FAULTS
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService
from quorate.simulation.runner import report
from quorate.simulation.runner.campaign import PlanRunner, Summary, run_and_summarize
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runner.shrink import ShrinkProgress, shrink_with
from quorate.simulation.runtime.plan import Plan, RunResult, find_plan_error
from quorate.simulation.user.byte_statemachine import ByteStateMachine
from quorate.simulation.user.statemachine import simulated_state_machine
from quorate.simulation.workloads.registry import SERVICES
from quorate.statemachine.base import StateMachine

SUPPORTED_SERVICES: Final = ("zookeeper", "etcd")
DIAGRAM_WIDTH: Final = 120
MAX_SHOWN_INJECTIONS: Final = 30
MAX_MESSAGE_CHARS: Final = 6_000
"""The longest violation message that is shown in full. The traceback of a deep recursion can be far longer."""


@dataclass(frozen=True, slots=True)
class Simulate:
    """The `simulate` pytest fixture, which runs your clients against a simulated cluster under random faults.

    If a check is violated, the fixture shrinks the run and fails the test with the violation, a sequence diagram and a
    command that reproduces it. The pytest plugin creates the instance.

    Example:
        ```python
        async def client(world: ClientWorld) -> None:
            async with CommandClient(Counter, world) as counter:
                with contextlib.suppress(Refused, OutcomeUnknown):
                    await counter.submit(Counter.add, 1)

        def test_counter(simulate: Simulate) -> None:
            simulate(client, state_machine=Counter, seeds=10)
        ```
    """

    _fail: Callable[[str], NoReturn]
    _repeat: Callable[[int], str]
    """Returns the shell command that reruns the test with the given seed."""
    _seeds: Sequence[int] | None = None
    """Seeds given on the command line, which override those of the test."""
    _ascii_only: bool = False

    def __call__(
        self,
        client: Callable[[ClientWorld], Coroutine[Any, Any, None]],
        *,
        finish: Callable[[ClientWorld], Coroutine[Any, Any, None]] | None = None,
        state_machine: Callable[[], ByteStateMachine | StateMachine] | None = None,
        service: str = "etcd",
        model: str | Model | None = None,
        check: Callable[[Sequence[Operation]], Iterable[str]] | None = None,
        seeds: int | Iterable[int] = 20,
        nodes: int = 3,
        clients: int = 4,
        duration_s: Duration = 20.0,
        faults: str | Sequence[str] = "all",
        protocol: str = "raft",
        shrink_tries: int = 25,
    ) -> Counter[str]:
        """Run the scenario once for each seed. The first violation fails the test.

        Args:
            client: An async function that each client runs on its own simulated machine while faults are injected.
            finish: An async function that runs once at the very end of each run.
            state_machine: Creates the state machine that the cluster replicates. If it is None, the cluster runs
                `service`.
            service: The built-in service to run, "zookeeper" or "etcd".
            model: The model against which the clients' recorded history is checked: "register", "kv", "queue", "lock",
                or your own `Model`.
            check: Your own check of the recorded history.
            seeds: The number of seeds to run, starting at 0, or the seeds themselves.
            nodes: The number of nodes in the cluster.
            clients: The number of concurrent clients.
            duration_s: Simulated seconds during which faults are injected.
            faults: "all", "none", or fault names as a sequence or a comma-separated string.
            protocol: The consensus protocol, such as "raft", "paxos" or "zab".
            shrink_tries: The maximum number of extra runs used to shrink a failure.

        Returns:
            The coverage counters, summed over all runs.

        Raises:
            ValueError: The service, model or a fault is unknown, a number is out of range, or there are no seeds.
            RuntimeError: An event loop is already running in this thread.
        """
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("simulate runs its own event loops: call it from a synchronous test")
        scenario = Scenario(client, finish, _resolve_model(model), check)
        service_factory = _make_service_factory(service, state_machine, scenario)
        options = PlanOptions(
            protocol=protocol,
            service=service_factory().name,
            nodes=nodes,
            clients=clients,
            duration_s=to_seconds(duration_s),
            faults=_resolve_faults(faults),
        )
        if problem := _find_options_error(options):
            raise ValueError(problem)
        coverage = Counter[str]()
        runner = make_runner(service_factory)
        runs = 0
        for seed in self._seeds if self._seeds is not None else range(seeds) if isinstance(seeds, int) else seeds:
            runs += 1
            summary = run_and_summarize(runner, generate_plan(seed, options, service=service_factory()))
            if summary.check:
                self._fail(
                    explain_failure(summary, runner, self._repeat(seed), shrink_tries, ascii_only=self._ascii_only)
                )
            coverage.update(summary.coverage)
        if not runs:
            # A test that ran nothing must not pass.
            requested = seeds if self._seeds is None else "none given on the command line"
            raise ValueError(f"no seeds to run ({requested}): pass a count of at least 1 or a non-empty list of seeds")
        return coverage


def _find_options_error(options: PlanOptions) -> str:
    """Return the reason why the options are invalid, or "" if they are valid."""
    return find_plan_error(
        Plan(
            seed=0,
            protocol=options.protocol,
            nodes=options.nodes,
            clients=options.clients,
            duration_s=options.duration_s,
        )
    )


def _make_service_factory(
    service: str, state_machine: Callable[[], ByteStateMachine | StateMachine] | None, scenario: Scenario
) -> Callable[[], SimulatedService]:
    """Return a function that creates the service under test for one run."""
    if state_machine is not None:
        return lambda: simulated_state_machine(state_machine, scenario)
    if service not in SUPPORTED_SERVICES:
        raise ValueError(f"service {service!r}: expected {' or '.join(SUPPORTED_SERVICES)}")
    return lambda: replace(
        SERVICES[service], create_scenario=lambda _: scenario, clients_can_restart=True, create_variant=None
    )


def make_runner(service_factory: Callable[[], SimulatedService]) -> PlanRunner:
    """Return a `PlanRunner` that executes plans with a new service for each run."""

    def run_scenario(plan: Plan, *, record: bool = False) -> RunResult:
        return run(plan, record=record, service=service_factory())

    return run_scenario


def _resolve_model(model: str | Model | None) -> Model | None:
    if isinstance(model, str):
        if model not in MODELS:
            raise ValueError(f"model {model!r}: expected one of {', '.join(MODELS)}, or a Model")
        return MODELS[model]
    return model


def _resolve_faults(faults: str | Sequence[str]) -> tuple[str, ...]:
    if faults == "all":
        return tuple(FAULTS)
    if faults == "none":
        return ()
    names = tuple((split_list(faults) or [faults]) if isinstance(faults, str) else faults)
    for name in names:
        if name not in FAULTS:
            raise ValueError(f"fault {name!r}: expected all, none, or some of {', '.join(FAULTS)}")
    return names


# --- failure reports -----------------------------------------------------------------------------------


class _InProcessExecutor:
    """A `PlanExecutor` that runs shrink candidates one at a time in the current process."""

    def __init__(self, runner: PlanRunner) -> None:
        self._runner = runner
        self._finished: list[tuple[int, Plan, Summary]] = []

    @property
    def idle(self) -> Sequence[int]:
        return () if self._finished else (0,)

    def submit(self, worker: int, task: Plan, limit_s: float) -> None:
        self._finished.append((worker, task, run_and_summarize(self._runner, task)))

    def wait(self, timeout_s: float) -> Sequence[tuple[int, Plan, Summary]]:
        finished, self._finished = self._finished, []
        return finished


def explain_failure(
    failed: Summary, runner: PlanRunner, reproduce_command: str, shrink_tries: int, *, ascii_only: bool
) -> str:
    """Shrink a failed run and return a report with the violation, the shrunk plan and a diagram of its last events."""
    progress = ShrinkProgress(failed, shrink_tries)
    shrink_with(_InProcessExecutor(runner), progress)
    smallest = progress.smallest
    recorded = report.record_run(
        runner, report.RecordingOptions(smallest.plan, reproduce_command, DIAGRAM_WIDTH, ascii_only=ascii_only)
    )
    parts = [report.render_violation(_truncate_message(failed), reproduce_command)]
    if smallest.plan != failed.plan:
        parts.append(_render_shrunk(failed, smallest, progress.tries))
    if _fingerprint(recorded.summary) != _fingerprint(smallest):
        parts.append(
            "WARNING: repeating the run gave a different result, so some code is not deterministic. Look for uses "
            "of\n`random`, `time`, `uuid`, `id`, or the iteration order of a set (try again with PYTHONHASHSEED=0)."
        )
    if recorded.diagram:
        parts.append(f"The last relevant events of the smallest run:\n\n{recorded.diagram}")
    return "\n\n".join(parts)


def _fingerprint(summary: Summary) -> tuple[str, str]:
    """Return a value that is equal for identical runs, ignoring memory addresses in the violation message."""
    return summary.digest, re.sub(r"0x[0-9a-f]+", "", summary.text)


def _truncate_message(failed: Summary) -> Summary:
    """Return the summary with the middle of its message removed if the message is too long."""
    if len(failed.text) <= MAX_MESSAGE_CHARS:
        return failed
    half = MAX_MESSAGE_CHARS // 2
    return Summary(
        failed.plan,
        failed.check,
        f"{failed.text[:half]}\n...\n{failed.text[-half:]}",
        failed.violated_at_s,
    )


def _render_shrunk(failed: Summary, smallest: Summary, tries: int) -> str:
    plan = smallest.plan
    lines = [
        f"Shrunk in {tries} runs:",
        f"  from     {report.describe_size(failed.plan)}",
        f"  to       {report.describe_size(plan)}",
        *(
            f"             {report.describe_injection(injection)}"
            for injection in plan.injections[:MAX_SHOWN_INJECTIONS]
        ),
    ]
    if len(plan.injections) > MAX_SHOWN_INJECTIONS:
        lines.append(f"             and {len(plan.injections) - MAX_SHOWN_INJECTIONS} more")
    if smallest.text != failed.text:
        lines.append(report.render_shrunk_message(smallest.text))
    return "\n".join(lines)
