"""Tests for the node supervisor, using small Python programs in place of nodes."""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import ParamSpec

import pytest

from quorate.cli.run.supervisor import MAX_LOG_BYTES, NodeLaunchSpec, Supervisor, tail, trim_log
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.process_state import has_exited

Parameters = ParamSpec("Parameters")


def async_test(test: Callable[Parameters, Coroutine[None, None, None]]) -> Callable[Parameters, None]:
    @functools.wraps(test)
    def run(*args: Parameters.args, **kwargs: Parameters.kwargs) -> None:
        asyncio.run(test(*args, **kwargs))

    return run


class ReportCollector:
    """Collects the supervisor's messages and lets a test wait for one."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._updated = asyncio.Event()

    def __call__(self, line: str) -> None:
        self.lines.append(line)
        self._updated.set()

    async def wait_for(self, text: str) -> str:
        async with asyncio.timeout(scaled(20)):
            while not any(text in line for line in self.lines):
                self._updated.clear()
                await self._updated.wait()
        return next(line for line in self.lines if text in line)


def node_commands(tmp_path: Path, programs: Sequence[str]) -> list[NodeLaunchSpec]:
    # The supervisor appends its own arguments, which `python -c` passes on to the program.
    return [
        NodeLaunchSpec(node, (sys.executable, "-c", program), tmp_path / f"{node}.log")
        for node, program in enumerate(programs)
    ]


class StartupPipe:
    """A named pipe to which each program writes one byte once it has started."""

    def __init__(self, directory: Path) -> None:
        path = directory / "starts"
        os.mkfifo(path)
        self._descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        self.notify_statement = f"open({str(path)!r}, 'w').write('x')"
        """The Python statement that a program runs to write its byte."""

    async def wait_for(self, count: int) -> None:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(scaled(20)):
            while count:
                readable = asyncio.Event()
                loop.add_reader(self._descriptor, readable.set)
                await readable.wait()
                loop.remove_reader(self._descriptor)
                count -= len(os.read(self._descriptor, count))


def stoppable_program(startup: StartupPipe) -> str:
    return f"import signal; {startup.notify_statement}; signal.pause()"


def sigterm_ignoring_program(startup: StartupPipe) -> str:
    return (
        f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {startup.notify_statement}\nwhile True: "
        "signal.pause()"
    )


@async_test
async def test_stop_terminates_every_node(tmp_path: Path) -> None:
    reports = ReportCollector()
    startup = StartupPipe(tmp_path)
    supervisor = Supervisor(node_commands(tmp_path, [stoppable_program(startup)] * 3), True, reports)
    run_task = asyncio.create_task(supervisor.run())
    await startup.wait_for(3)
    ids = [supervisor.process_id(node) for node in range(3)]
    supervisor.stop()
    assert await run_task is True
    assert reports.lines == []
    for process_id in ids:
        assert process_id is not None
        with pytest.raises(ProcessLookupError):
            os.kill(process_id, 0)


@async_test
async def test_killed_node_is_reported_and_restarted(tmp_path: Path) -> None:
    reports = ReportCollector()
    startup = StartupPipe(tmp_path)
    supervisor = Supervisor(node_commands(tmp_path, [stoppable_program(startup)]), True, reports)
    run_task = asyncio.create_task(supervisor.run())
    await startup.wait_for(1)
    first = supervisor.process_id(0)
    assert first is not None
    os.kill(first, signal.SIGKILL)
    line = await reports.wait_for("was restarted")
    assert line == f"node 0 was restarted (process {supervisor.process_id(0)})"
    assert reports.lines[0] == f"node 0 (process {first}) was terminated by SIGKILL; restarting it in 0.25 s"
    supervisor.stop()
    assert await run_task


@async_test
async def test_failing_node_is_reported_with_log_tail_and_restarted_with_backoff(tmp_path: Path) -> None:
    reports = ReportCollector()
    supervisor = Supervisor(node_commands(tmp_path, ["raise SystemExit('no luck')"]), True, reports)
    run_task = asyncio.create_task(supervisor.run())
    await reports.wait_for("restarting it in 0.5 s")
    supervisor.stop()
    assert await run_task
    assert "exited with code 1; restarting it in 0.25 s\n  no luck\n" in reports.lines[0]


@async_test
async def test_failed_start_is_retried_without_affecting_other_nodes(tmp_path: Path) -> None:
    reports = ReportCollector()
    directory = tmp_path / "node"
    program = (sys.executable, "-c", "raise SystemExit(74)")
    absent = NodeLaunchSpec(0, program, directory / "node.log")
    repaired = NodeLaunchSpec(
        1, program, tmp_path / "made" / "node.log", lambda: (tmp_path / "made").mkdir(exist_ok=True)
    )
    run_task = asyncio.create_task(Supervisor([absent, repaired], True, reports).run())
    assert (await reports.wait_for("could not be started")).endswith("retrying in 0.25 s")
    await reports.wait_for("node 1 (process")
    directory.mkdir()
    await reports.wait_for("node 0 (process")
    await run_task


@pytest.mark.parametrize(("code", "text"), [(74, "its data is corrupt"), (78, "its configuration is invalid")])
@async_test
async def test_node_with_permanent_error_is_not_restarted(tmp_path: Path, code: int, text: str) -> None:
    reports = ReportCollector()
    supervisor = Supervisor(node_commands(tmp_path, [f"raise SystemExit({code})"]), True, reports)
    assert await supervisor.run() is False
    assert len(reports.lines) == 1
    assert text in reports.lines[0]


@async_test
async def test_no_restart_leaves_node_down(tmp_path: Path) -> None:
    reports = ReportCollector()
    supervisor = Supervisor(node_commands(tmp_path, ["raise SystemExit(1)"]), False, reports)
    assert await supervisor.run() is False
    assert "(--no-restart)" in reports.lines[0]


@async_test
async def test_a_node_that_does_not_stop_is_killed_by_a_second_stop(tmp_path: Path) -> None:
    startup = StartupPipe(tmp_path)
    supervisor = Supervisor(node_commands(tmp_path, [sigterm_ignoring_program(startup)]), True, ReportCollector())
    run_task = asyncio.create_task(supervisor.run())
    await startup.wait_for(1)
    supervisor.stop()
    await asyncio.sleep(0)
    supervisor.stop()
    assert await run_task is False


@async_test
async def test_a_node_that_does_not_stop_in_time_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.run.supervisor.STOP_GRACE_S", 0.1)
    startup = StartupPipe(tmp_path)
    reports = ReportCollector()
    supervisor = Supervisor(node_commands(tmp_path, [sigterm_ignoring_program(startup)]), True, reports)
    run_task = asyncio.create_task(supervisor.run())
    await startup.wait_for(1)
    supervisor.stop()
    assert await run_task is False
    assert reports.lines == ["node 0 did not stop within 0.1 s; killing it"]


def test_nodes_exit_when_supervisor_is_killed(tmp_path: Path) -> None:
    """The program monitors the supervisor's pipe with the same code as `quorate node`, but does not run a node."""
    node = (
        "import sys, threading, signal; from quorate.cli.run.node import _stop_on_pipe_close; "
        "threading.Thread(target=_stop_on_pipe_close, args=(int(sys.argv[2]),), daemon=True).start(); print('here', "
        "flush=True); signal.pause()"
    )
    program = f"""
import asyncio, sys
from pathlib import Path
from quorate.cli.run.supervisor import tail
from quorate.cli.run.supervisor import NodeLaunchSpec, Supervisor

async def main():
    log = Path({str(tmp_path / "node.log")!r})
    supervisor = Supervisor([NodeLaunchSpec(0, (sys.executable, "-c", {node!r}), log)], True, print)
    running = asyncio.create_task(supervisor.run())
    while not (log.exists() and tail(log, 1)):
        await asyncio.sleep(0.01)
    print(supervisor.process_id(0), flush=True)
    await running

asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as supervisor:
        assert supervisor.stdout is not None
        try:
            pid = int(supervisor.stdout.readline())
            assert not has_exited(pid)
        finally:
            supervisor.kill()

    eventually(lambda: has_exited(pid), "the node exits with its supervisor")


@async_test
async def test_long_node_log_is_trimmed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.run.supervisor.LOG_CHECK_INTERVAL_S", 0.01)
    startup = StartupPipe(tmp_path)
    program = f"""if True:
        import os, signal, time
        os.write(1, b"line\\n" * {MAX_LOG_BYTES // 5 + 1})
        while os.fstat(1).st_size > {MAX_LOG_BYTES}: time.sleep(0.01)
        {startup.notify_statement}; signal.pause()
    """
    command = node_commands(tmp_path, [program])[0]
    supervisor = Supervisor([command], True, ReportCollector())
    run_task = asyncio.create_task(supervisor.run())
    await startup.wait_for(1)
    supervisor.stop()
    assert await run_task
    assert tail(command.log, 2) == ["line", "line"]


def test_tail_returns_last_lines_and_replaces_invalid_utf8(tmp_path: Path) -> None:
    file = tmp_path / "log"
    file.write_bytes(b"".join(b"line %d \xff\n" % number for number in range(1000)))
    assert tail(file, 2) == ["line 998 \ufffd", "line 999 \ufffd"]
    file.write_bytes(b"")
    assert tail(file, 2) == []


def test_long_log_is_trimmed_while_writer_has_it_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.run.supervisor.MAX_LOG_BYTES", 20)
    monkeypatch.setattr("quorate.cli.run.supervisor.RETAINED_BYTES", 10)
    log = tmp_path / "node.log"
    with log.open("ab", buffering=0) as node:
        node.write(b"first\nsecond\nthird.\n")
        trim_log(log)
        assert log.read_bytes() == b"first\nsecond\nthird.\n", "a log within the limit must not be trimmed"
        node.write(b"4\n")
        trim_log(log)
        node.write(b"fifth\n")
        assert log.read_bytes() == b"third.\n4\nfifth\n", (
            "trimming must keep whole lines, and the writer must continue at the end"
        )
        node.write(b"one line that is longer than all that is kept")
        trim_log(log)
        assert log.read_bytes() == b"at is kept"
    assert list(tmp_path.iterdir()) == [log]
