"""Defines a row of the survey, and measures the CPU time of its two sides with its two inputs."""

from __future__ import annotations

import contextlib
import enum
import resource
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple, TypeAlias

from harness.cluster import BenchmarkError
from survey_suite.report import Result
from survey_suite.servers import Server, Servers

ROUNDS = 5
SAMPLE_S = 0.03
"""A sample repeats its operation for this long, in wall time."""
SETTLE_S = 0.0005
"""The kernel updates another process's CPU clock only at a tick or when the process sleeps, so a reader waits first."""
TRIAL_SIZE = 50


class Input(NamedTuple):
    """The small and the large size of a row, what they count, and whether the request or the response grows too."""

    small: int
    large: int
    unit: str
    does_result_grow: bool


def stored(small: int, large: int, unit: str) -> Input:
    """Return an input whose stored data grows, while the request and the response stay the same."""
    return Input(small, large, unit, does_result_grow=False)


def moved(small: int, large: int, unit: str) -> Input:
    """Return an input that the operation sends, returns or removes."""
    return Input(small, large, unit, does_result_grow=True)


class Counted(enum.Flag):
    """The processes whose CPU time a row counts. The client is this process and the commands that it waits for."""

    CLIENT = enum.auto()
    SERVERS = enum.auto()
    BOTH = CLIENT | SERVERS


class Operation(NamedTuple):
    """A repeatable call. Only `call` is timed."""

    call: Callable[[], Any]
    check: Callable[[Any], object]
    """Returns whether the call's result is right. For a write, it reads the data back."""
    before: Callable[[], object] | None = None
    """Runs before each call, to restore what the call removes, or to invalidate a cached response with a write.

    Calls are then timed one by one, with colder CPU caches, so both sides of a row must have this or neither.
    """
    servers: Sequence[Server] = ()


Side: TypeAlias = Callable[[Servers, int], Operation]
"""Stores the data for one size, and returns the operation."""


@dataclass(frozen=True)
class Row:
    """One feature through one interface, and the peer or floor with which it is compared."""

    interface: str
    feature: str
    input: Input
    quorate: Side
    reference_name: str
    reference: Side
    counted: Counted = Counted.BOTH
    limit: float = 3
    start_up_limit: float | None = None
    """For a command, the limit with the small input. `limit` then applies to the cost that the large input adds."""

    @property
    def name(self) -> str:
        return f"{self.interface}: {self.feature}"


def on_server(name: str, build: Callable[[Server, int], Operation]) -> Side:
    """Return the side that runs an operation against the server with this name."""
    return lambda servers, size: build(servers[name], size)._replace(servers=[servers[name]])


def api_row(
    interface: str, peer: str, feature: str, input: Input, build: Callable[[Server, int], Operation], limit: float = 3
) -> Row:
    """Return a row that sends the same requests to a peer and to Quorate's service for the peer's API."""
    sides = on_server(f"Quorate {peer}", build), peer, on_server(peer, build)
    return Row(interface, feature, input, *sides, Counted.SERVERS, limit)


def _process_tree(process_id: int) -> list[int]:
    found = [process_id]
    for parent in found:
        for children in Path(f"/proc/{parent}/task").glob("*/children"):
            with contextlib.suppress(OSError):  # The thread has ended.
                found += map(int, children.read_text().split())
    return found


def _server_clocks(process_ids: Sequence[int]) -> dict[int, float]:
    """Read the POSIX CPU clocks of processes. Unlike the times in /proc, they are not rounded to 10 ms."""
    time.sleep(SETTLE_S)
    clocks = {}
    for process_id in process_ids:
        with contextlib.suppress(OSError):  # The process has ended.
            clocks[process_id] = time.clock_gettime(~process_id << 3 | 2)  # clock_getcpuclockid(3) on Linux
    return clocks


def _client_clock() -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


def _sample(row: Row, operation: Operation, duration_s: float) -> float:
    """Repeat an operation for `duration_s`, check its last result, and return the CPU seconds of one call."""
    servers = operation.servers if Counted.SERVERS in row.counted else ()
    process_ids = [process_id for server in servers for process_id in _process_tree(server.process_id)]
    deadline, calls, spent_s = time.monotonic() + duration_s, 0, 0.0
    while not calls or time.monotonic() < deadline:
        if operation.before:
            operation.before()
        server_starts, client_start = _server_clocks(process_ids), _client_clock()
        while True:
            result = operation.call()
            calls += 1
            if operation.before or time.monotonic() >= deadline:
                break
        if Counted.CLIENT in row.counted:
            spent_s += _client_clock() - client_start
        spent_s += sum(end - server_starts[process_id] for process_id, end in _server_clocks(process_ids).items())
    if not operation.check(result):
        names = [server.name for server in operation.servers]
        raise BenchmarkError(f"{row.name}: wrong result with the servers {names}: {result!r:.500}")
    return spent_s / calls


def measure(row: Row, small: Servers, large: Servers, is_trial: bool) -> Result:
    """Measure both sides with both inputs, taking turns so that all four see the same load. A trial runs once."""
    inputs = [(small, row.input.small), (large, row.input.large)]
    if is_trial:
        inputs = [(small, min(row.input.small, TRIAL_SIZE))]
    with small.row_resources, large.row_resources:
        operations = [side(*input) for input in inputs for side in (row.quorate, row.reference)]
        assert len({operation.before is None for operation in operations}) == 1, row.name
        # The first round only warms up, unless it is the only one.
        durations_s = [0.0] if is_trial else [SAMPLE_S] * (1 + ROUNDS)
        rounds = [[_sample(row, operation, duration_s) for operation in operations] for duration_s in durations_s]
    costs_us = [round(max(median(samples) * 1e6, 0.01), 2) for samples in zip(*rounds[-ROUNDS:], strict=True)]
    return Result(
        name=row.name,
        sizes=(inputs[0][1], inputs[-1][1]),
        unit=row.input.unit,
        does_result_grow=row.input.does_result_grow,
        quorate_us=(costs_us[0], costs_us[-2]),
        reference=row.reference_name,
        reference_us=(costs_us[1], costs_us[-1]),
        counted=str(row.counted.name).lower(),
        limit=row.limit,
        start_up_limit=row.start_up_limit,
    )
