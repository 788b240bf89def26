"""Tests for `quorate lock`, using real processes that hold a lock, lose it or are killed."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import Client, Server
from tests.support.cli.runner import CliProcess, invoke_cli, run_cli, spawn_cli, spawn_in_terminal
from tests.support.e2e.cluster import eventually
from tests.support.process_state import process_state

pytestmark = pytest.mark.integration


@pytest.fixture
def dedicated_server() -> Iterator[Server]:
    """A server for a single test, which the test may stop."""
    with Server() as running_server:
        yield running_server


def test_command_receives_increasing_fencing_token(url: str) -> None:
    script = 'echo "$QUORATE_LOCK $QUORATE_FENCING_TOKEN"; exit 7'
    results = [run_cli(url, "lock", "/token", "--", "sh", "-c", script) for _ in range(2)]
    assert [result.returncode for result in results] == [7, 7]
    lines = [result.stdout.split() for result in results]
    assert [name for name, _ in lines] == [b"/token", b"/token"]
    assert 0 < int(lines[0][1]) < int(lines[1][1])


def test_commands_run_one_at_a_time(url: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = f'echo "$QUORATE_FENCING_TOKEN" >> {log}; kill -0 $$; kill -0 $$; echo "$QUORATE_FENCING_TOKEN" >> {log}'
    with contextlib.ExitStack() as stack:
        for process in [
            stack.enter_context(spawn_cli(url, "lock", "/one", "--", "sh", "-c", script)) for _ in range(4)
        ]:
            assert process.wait() == 0
    tokens = [int(line) for line in log.read_text().split()]
    assert tokens == sorted(tokens)
    assert [len([*group]) for _, group in itertools.groupby(tokens)] == [2, 2, 2, 2]


def test_exit_code_identifies_each_failure(server: Server) -> None:
    assert run_cli(server.address, "lock", "codes", "--", "no-such-command").returncode == 127
    assert (
        run_cli(server.address, "lock", "codes", "--", "sh", "-c", "kill -TERM $$").returncode == 128 + signal.SIGTERM
    )
    with Client(server.address) as client, client.lock("codes"):
        timed_out = run_cli(server.address, "lock", "codes", "--timeout", "0", "--", "echo", "mine")
    assert (timed_out.returncode, timed_out.stdout) == (124, b"")
    assert run_cli(server.address, "lock", "codes", "--timeout", "0", "--", "true").returncode == 0
    unreachable = run_cli("127.0.0.1:1", "lock", "codes", "--", "true")
    assert unreachable.returncode == 69


def test_non_executable_script_exits_with_126() -> None:
    result = invoke_cli("127.0.0.1:1", "lock", "codes", "--", __file__)
    assert (result.exit_code, result.stderr) == (126, f"Error: {__file__} is not executable\n")


def test_lock_is_mutually_exclusive_with_kazoo_lock(server: Server) -> None:
    from kazoo.client import KazooClient

    kazoo = KazooClient(hosts=server.zookeeper)
    kazoo.start()
    url = f"zookeeper://{server.zookeeper}"
    with kazoo.Lock("/kazoo", "me"):
        assert run_cli(url, "lock", "/kazoo", "--timeout", "0", "--", "true").returncode == 124
    assert run_cli(url, "lock", "/kazoo", "--timeout", "0", "--", "true").returncode == 0
    kazoo.stop()
    kazoo.close()


def test_signals_reach_the_command_and_its_children(server: Server) -> None:
    script = "trap 'echo asked; exit 5' TERM; (trap 'echo child; exit' TERM; echo ready; while :; do :; done)"
    with spawn_cli(server.address, "lock", "signals", "--", "sh", "-c", script) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGTERM)
        assert sorted(process.stdout.read().split()) == [b"asked", b"child"]
        assert process.wait() == 5


def test_terminated_waiter_leaves_wait_queue(server: Server) -> None:
    with Client(server.address) as client, client.lock("line") as lock:
        with spawn_cli(server.address, "lock", "line", "--", "true") as process:
            eventually(lock.waiters, "the command is in the wait queue")
            process.send_signal(signal.SIGTERM)
            assert process.wait() == -signal.SIGTERM
        assert lock.waiters() == []


# --- losing the lock -----------------------------------------------------------------------------


@pytest.fixture
def holder(dedicated_server: Server, tmp_path: Path) -> Iterator[CliProcess]:
    """A lock holder whose command keeps writing to the file `log` and ignores SIGTERM."""
    log = tmp_path / "log"
    script = f"(trap '' TERM; while :; do echo first >> {log}; done); true"
    with spawn_cli(dedicated_server.address, "lock", "lost", "--ttl", "2", "--", "sh", "-c", script) as process:
        eventually(log.exists, "the command writes")
        yield process


def test_command_is_terminated_when_cluster_is_unreachable(dedicated_server: Server, holder: CliProcess) -> None:
    dedicated_server.stop()
    # The output pipe reaches EOF only after every process that could write to it has exited.
    output, errors = holder.communicate()
    assert (holder.returncode, output) == (125, b"")
    assert b"lost" in errors


def test_command_is_terminated_when_lock_key_is_deleted(url: str) -> None:
    with spawn_cli(url, "lock", "deleted", "--", "sh", "-c", "echo ready; sleep 60") as process:
        assert process.stdout is not None and process.stdout.readline() == b"ready\n"
        prefix = "/deleted" if url.startswith("zookeeper") else "quorate/locks/deleted/"
        assert invoke_cli(url, "delete", "--prefix", "--yes", prefix).exit_code == 0
        assert process.wait() == 125


def test_command_is_terminated_when_session_expires(dedicated_server: Server, holder: CliProcess) -> None:
    dedicated_server.expire_sessions()
    holder.communicate()
    assert holder.returncode == 125


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
def test_commands_never_overlap_when_holder_is_killed_or_suspended(
    dedicated_server: Server, holder: CliProcess, tmp_path: Path, signal_number: signal.Signals
) -> None:
    log = tmp_path / "log"
    holder.send_signal(signal_number)
    next_holder = run_cli(dedicated_server.address, "lock", "lost", "--", "sh", "-c", f"echo next >> {log}")
    assert next_holder.returncode == 0
    holder.send_signal(signal.SIGCONT)
    _, errors = holder.communicate()
    assert log.read_text().endswith("first\nnext\n")
    if signal_number is signal.SIGSTOP:
        assert b"terminated the command: this process stalled for" in errors


# --- with a terminal -----------------------------------------------------------------------------


def test_the_command_can_read_the_terminal_and_be_interrupted(server: Server) -> None:
    script = 'read name; echo "hello $name"; while :; do :; done'
    terminal = spawn_in_terminal(server.address, "lock", "terminal", "--", "sh", "-c", script)
    terminal.type("ann\n")
    terminal.wait_for("hello ann")
    terminal.type("\x03")
    assert terminal.wait() == -signal.SIGINT


def test_waiter_prints_current_holder(server: Server) -> None:
    with Client(server.address, name="ann") as client, client.lock("told"):
        terminal = spawn_in_terminal(server.address, "lock", "told", "--", "true")
        terminal.wait_for("waiting for told: held by ann")
    assert terminal.wait() == 0


def test_suspending_job_suspends_its_command(server: Server, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with spawn_cli(server.address, "lock", "job", "--", "sh", "-c", f"echo $$ > {log}; while :; do :; done") as process:
        command = int(eventually(lambda: log.exists() and log.read_text(), "the command runs"))
        process.send_signal(signal.SIGTSTP)
        eventually(lambda: process_state(process.pid) == process_state(command) == "T", "both have stopped")
        process.send_signal(signal.SIGCONT)
        eventually(lambda: process_state(command) == "R", "the command resumes")
        os.kill(command, signal.SIGKILL)
        assert process.wait() == 128 + signal.SIGKILL
