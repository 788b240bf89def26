"""Fake simulation runs with predetermined results, for testing campaigns, reports and shrinking.

They are module-level functions so that worker processes can import them.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from random import Random

from quorate.simulation.runtime.plan import Injection, Plan, RunResult
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.trace import Trace

POISON = "poison"
CULPRIT = Injection(POISON, 21.5, 4.0, "leader", 2.0)


def harmless_injections(number: int, duration_s: float = 60.0) -> tuple[Injection, ...]:
    random = Random("harmless")
    return tuple(
        Injection(random.choice(["delay", "crash"]), round(random.uniform(0, duration_s), 3), 2.0, str(number % 3))
        for number in range(number)
    )


def run_passing(plan: Plan, *, record: bool = False) -> RunResult:
    """Return a run that passes."""
    coverage = Counter({"operations": 100, "elections": 2, "watches fired": 0})
    coverage.update(injection.fault for injection in plan.injections)
    result = RunResult(plan, coverage=coverage, digest=f"digest of {plan.seed}", simulated_s=plan.duration_s)
    if record:
        result.trace = _trace(result)
    return result


def run_failing_some_seeds(plan: Plan, *, record: bool = False) -> RunResult:
    """Fail seeds 13 and 17 with one check, and seed 15 with another."""
    result = run_passing(plan)
    if plan.seed in (13, 17):
        result.violation = Violation("unlucky", f"it is {plan.seed}")
    if plan.seed == 15:
        result.violation = Violation("fifteen", "it is what it is")
    result.violated_at_s = 12.5 if result.violation else 0.0
    if record:
        result.trace = _trace(result)
    return result


def run_poisoned(plan: Plan, *, record: bool = False) -> RunResult:
    """Fail if the poison fault is injected and client 3 takes part with at least five operations."""
    result = run_passing(plan)
    poisons = [injection for injection in plan.injections if injection.fault == POISON]
    clients = range(plan.clients) if plan.client_numbers is None else plan.client_numbers
    operations = 1000 if plan.max_operations is None else plan.max_operations
    if poisons and poisons[0].at_s < plan.duration_s and 3 in clients and operations >= 5:
        result.violation = Violation("poisoned", "somebody drank it")
        result.violated_at_s = poisons[0].at_s + 1.0
    elif not plan.injections:
        result.violation = Violation("another check", "which is not what is looked for")
    if record:
        result.trace = _trace(result)
    return result


def run_failing_final_check(plan: Plan, *, record: bool = False) -> RunResult:
    """Fail with a violation that is detected only after the run, in a client's history."""
    result = run_passing(plan, record=record)
    text = "invalid as a lock:\nclient-0/1 acquire from 1.0 on: nobody knows the outcome"
    result.violation = Violation("linearizability", text, "client-0", 1.8)
    return result


def run_failing_on_crash_then_poison(plan: Plan, *, record: bool = False) -> RunResult:
    """Fail only if an instantaneous crash is injected before the poison fault."""
    result = run_passing(plan, record=record)
    crashes = [injection.at_s for injection in plan.injections if injection.fault == "crash" and injection.for_s == 0]
    poisons = [injection.at_s for injection in plan.injections if injection.fault == POISON]
    if crashes and poisons and crashes[0] < poisons[0] <= plan.duration_s:
        result.violation = Violation("both", "neither would do it alone")
        result.violated_at_s = poisons[0]
    return result


def run_raising(plan: Plan, *, record: bool = False) -> RunResult:
    """Raise an unexpected exception for seed 2, and an uncaught `Violation` for seed 4."""
    if plan.seed == 2:
        raise LookupError("there is no such thing")
    if plan.seed == 4:
        raise Violation("raised", "all the way")
    return run_passing(plan, record=record)


def run_blocking(plan: Plan, *, record: bool = False) -> RunResult:
    """Block forever for seed 1, without using the CPU."""
    if plan.seed == 1:
        threading.Event().wait()
    return run_passing(plan, record=record)


def run_spinning(plan: Plan, *, record: bool = False) -> RunResult:
    """Spin forever for seed 1."""
    while plan.seed == 1:
        pass
    return run_passing(plan, record=record)


def run_exiting(plan: Plan, *, record: bool = False) -> RunResult:
    """Exit the worker process for seed 1."""
    if plan.seed == 1:
        os._exit(9)
    return run_passing(plan, record=record)


def run_nondeterministic(plan: Plan, *, record: bool = False) -> RunResult:
    """Return a digest that depends on the process ID for seed 3."""
    result = run_passing(plan, record=record)
    if plan.seed == 3:
        result.digest = f"process {os.getpid()}"
    return result


def run_failing_nondeterministic(plan: Plan, *, record: bool = False) -> RunResult:
    """Fail with a digest that depends on the process ID."""
    result = run_passing(plan, record=record)
    result.violation = Violation("fickle", "it is never the same")
    result.digest = f"process {os.getpid()}"
    return result


def _trace(result: RunResult) -> Trace:
    trace = Trace()
    number = trace.send("node-0", 1.0, "node-1", "append, term 2")
    trace.receive("node-1", 1.5, number)
    trace.note("client-0", 1.75, "invoke", "write x")
    if result.violation is not None:
        trace.note("node-1", result.violated_at_s, "violation", str(result.violation))
    return trace
