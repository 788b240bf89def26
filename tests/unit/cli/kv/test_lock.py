"""`quorate lock`: real processes that hold a lock, lose it, and are killed."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import Client, Server
from tests.support.cli.runner import Process, ask, in_terminal, run, running
from tests.support.e2e.cluster import eventually


@pytest.fixture
def fragile() -> Iterator[Server]:
    """A server that a test may stop."""
    with Server() as running_server:
        yield running_server


def test_the_command_runs_with_a_token(url: str) -> None:
    script = 'echo "$QUORATE_LOCK $QUORATE_FENCING_TOKEN"; exit 7'
    results = [run(url, "lock", "/token", "--", "sh", "-c", script) for _ in range(2)]
    assert [result.returncode for result in results] == [7, 7]
    lines = [result.stdout.split() for result in results]
    assert [name for name, _ in lines] == [b"/token", b"/token"]
    assert 0 < int(lines[0][1]) < int(lines[1][1])


def test_one_at_a_time(url: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = f'echo "$QUORATE_FENCING_TOKEN" >> {log}; kill -0 $$; kill -0 $$; echo "$QUORATE_FENCING_TOKEN" >> {log}'
    with contextlib.ExitStack() as stack:
        for process in [stack.enter_context(running(url, "lock", "/one", "--", "sh", "-c", script)) for _ in range(4)]:
            assert process.wait() == 0
    tokens = [int(line) for line in log.read_text().split()]
    assert tokens == sorted(tokens)
    assert [len([*group]) for _, group in itertools.groupby(tokens)] == [2, 2, 2, 2]


def test_exit_codes(server: Server) -> None:
    assert run(server.address, "lock", "codes", "--", "no-such-command").returncode == 127
    assert run(server.address, "lock", "codes", "--", "sh", "-c", "kill -TERM $$").returncode == 128 + signal.SIGTERM
    with Client(server.address) as client, client.lock("codes"):
        refused = run(server.address, "lock", "codes", "--timeout", "0", "--", "echo", "mine")
    assert (refused.returncode, refused.stdout) == (124, b"")
    assert run(server.address, "lock", "codes", "--timeout", "0", "--", "true").returncode == 0
    server_is_gone = run("127.0.0.1:1", "lock", "codes", "--", "true")
    assert server_is_gone.returncode == 69


def test_a_script_without_its_x_is_said_to_be_there() -> None:
    result = ask("127.0.0.1:1", "lock", "codes", "--", __file__)
    assert (result.exit_code, result.stderr) == (126, f"Error: {__file__} is not executable\n")


def test_it_excludes_kazoo(server: Server) -> None:
    from kazoo.client import KazooClient

    kazoo = KazooClient(hosts=server.zookeeper)
    kazoo.start()
    url = f"zookeeper://{server.zookeeper}"
    with kazoo.Lock("/kazoo", "me"):
        assert run(url, "lock", "/kazoo", "--timeout", "0", "--", "true").returncode == 124
    assert run(url, "lock", "/kazoo", "--timeout", "0", "--", "true").returncode == 0
    kazoo.stop()
    kazoo.close()


def test_signals_reach_the_command_and_its_children(server: Server) -> None:
    script = "trap 'echo asked; exit 5' TERM; (trap 'echo child; exit' TERM; echo ready; while :; do :; done)"
    with running(server.address, "lock", "signals", "--", "sh", "-c", script) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGTERM)
        assert sorted(process.stdout.read().split()) == [b"asked", b"child"]
        assert process.wait() == 5


def test_who_is_ended_while_it_waits_leaves_the_line(server: Server) -> None:
    with Client(server.address) as client, client.lock("line") as lock:
        with running(server.address, "lock", "line", "--", "true") as process:
            eventually(lock.waiters, "the command stands in line")
            process.send_signal(signal.SIGTERM)
            assert process.wait() == -signal.SIGTERM
        assert lock.waiters() == []


# --- losing it -----------------------------------------------------------------------------------


@pytest.fixture
def holder(fragile: Server, tmp_path: Path) -> Iterator[Process]:
    """Its command writes to the file `log`, and does not end when it is asked to."""
    log = tmp_path / "log"
    script = f"(trap '' TERM; while :; do echo first >> {log}; done); true"
    with running(fragile.address, "lock", "lost", "--ttl", "2", "--", "sh", "-c", script) as process:
        eventually(log.exists, "the command writes")
        yield process


def test_the_command_ends_when_the_cluster_is_gone(fragile: Server, holder: Process) -> None:
    fragile.stop()
    # The output is at its end only when nobody is left who could write.
    output, errors = holder.communicate()
    assert (holder.returncode, output) == (125, b"")
    assert b"lost" in errors


def test_the_command_ends_when_its_key_is_deleted(url: str) -> None:
    with running(url, "lock", "deleted", "--", "sh", "-c", "echo ready; sleep 60") as process:
        assert process.stdout is not None and process.stdout.readline() == b"ready\n"
        prefix = "/deleted" if url.startswith("zookeeper") else "quorate/locks/deleted/"
        assert ask(url, "delete", "--prefix", "--yes", prefix).exit_code == 0
        assert process.wait() == 125


def test_the_command_ends_when_the_server_ends_the_session(fragile: Server, holder: Process) -> None:
    fragile.expire_sessions()
    holder.communicate()
    assert holder.returncode == 125


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_no_two_run_though_the_holder_is_killed_or_stands_still(
    fragile: Server, holder: Process, tmp_path: Path, number: signal.Signals
) -> None:
    log = tmp_path / "log"
    holder.send_signal(number)
    next_one = run(fragile.address, "lock", "lost", "--", "sh", "-c", f"echo next >> {log}")
    assert next_one.returncode == 0
    holder.kill()
    holder.communicate()
    assert log.read_text().endswith("first\nnext\n")


# --- with a terminal -----------------------------------------------------------------------------


def test_the_command_can_read_the_terminal_and_be_interrupted(server: Server) -> None:
    script = 'read name; echo "hello $name"; while :; do :; done'
    terminal = in_terminal(server.address, "lock", "terminal", "--", "sh", "-c", script)
    terminal.type("ann\n")
    terminal.wait_for("hello ann")
    terminal.type("\x03")
    assert terminal.end() == -signal.SIGINT


def test_who_waits_is_told_who_has_it(server: Server) -> None:
    with Client(server.address, name="ann") as client, client.lock("told"):
        terminal = in_terminal(server.address, "lock", "told", "--", "true")
        terminal.wait_for("waiting for told: ann has it")
    assert terminal.end() == 0


def test_a_stopped_job_stops_its_command(server: Server, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with running(server.address, "lock", "job", "--", "sh", "-c", f"echo $$ > {log}; while :; do :; done") as process:
        command = int(eventually(lambda: log.exists() and log.read_text(), "the command runs"))
        process.send_signal(signal.SIGTSTP)
        eventually(lambda: state(process.pid) == state(command) == "T", "both have stopped")
        process.send_signal(signal.SIGCONT)
        eventually(lambda: state(command) == "R", "the command goes on")
        os.kill(command, signal.SIGKILL)
        assert process.wait() == 128 + signal.SIGKILL


def state(process: int) -> str:
    """As ps(1) has it, where there is /proc."""
    path = Path(f"/proc/{process}/stat")
    if not path.parent.parent.joinpath("self").exists():
        pytest.skip("NOT TESTED: there is no /proc")
    return path.read_text().rpartition(") ")[2][0]
