"""Tests script checks with real processes, and that a server neither accepts nor runs them."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import uvloop

from quorate.services.consul import frontend
from quorate.services.consul.agent import prober
from quorate.services.consul.agent.check_runner import CheckRunner
from quorate.services.consul.agent.probes import Outcome
from quorate.services.consul.agent.scripts import run_script
from quorate.services.consul.store.catalog_rows import CheckDefinition
from tests.support.consul.health_checks import SECOND_NS, get_check, register
from tests.support.consul_cluster import ConsulCluster
from tests.support.event_loops import LoopFactory, run
from tests.support.process_state import has_exited, process_state


async def shell(script: str, **fields: Any) -> Outcome | None:
    return await run_script(CheckDefinition(args=("sh", "-c", script), **fields))


@pytest.mark.parametrize(
    ("script", "status", "output"),
    [
        ("echo a; echo b >&2; cat", "passing", "a\nb\n"),
        ("printf '\\377'; exit 1", "warning", "\ufffd"),
        ("exit 2", "critical", ""),
        ("kill -KILL $$", "critical", ""),
        ("echo $CONSUL_HTTP_TOKEN$OTHER", "passing", "kept\n"),
        ("yes | head -c 200000; echo the end", "passing", "Captured 8 of 200008 bytes\n...\nthe end\n"),
    ],
)
def test_exit_code_and_output(script: str, status: str, output: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "secret")
    monkeypatch.setenv("OTHER", "kept")
    assert run(uvloop.new_event_loop, shell(script, output_max_bytes=8)) == (status, output)


@pytest.mark.parametrize("program", ["/no/such/program", "/", "a\0b"])
def test_program_that_cannot_start_is_critical(program: str) -> None:
    outcome = asyncio.run(run_script(CheckDefinition(args=(program,))))
    assert outcome is not None and outcome.status == "critical"


@pytest.mark.parametrize("build", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
@pytest.mark.parametrize("end", ["timeout", "cancellation", "exit"])
def test_no_process_outlives_a_run(build: LoopFactory, end: str, tmp_path: Path) -> None:
    file = tmp_path / "pids"
    file.touch()
    script = f"trap '' TERM; sleep 100 & echo $$ $! >{file}; {'exit' if end == 'exit' else 'wait'}"

    async def main() -> None:
        task = asyncio.create_task(shell(script, timeout_ns=SECOND_NS // 10 if end == "timeout" else 0))
        await asyncio.sleep(0)
        while not (pids := file.read_text().split()):
            pass  # Blocking the loop keeps the timeout from ending the script too early.
        if end == "cancellation":
            task.cancel()
        else:
            assert await task == (("passing", "") if end == "exit" else ("critical", "Timed out (100ms) running check"))
        while process_state(pids[0]) != "gone" or not has_exited(pids[1]):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    run(build, main())


def test_every_endpoint_refuses_scripts() -> None:
    cluster = ConsulCluster(node_count=1)
    for fields in ({"Args": ["true"]}, {"ScriptArgs": ["true"], "HTTP": "http://web/"}):
        check = {"Name": "c", "Interval": "1s", **fields}
        for path, body in (
            ("agent/check", check),
            ("agent/service", {"Name": "web", "Checks": [{"TTL": "1s"}, check]}),
            ("catalog", {"Node": "n", "Address": "10.0.0.9", "Check": {"Name": "c", "Definition": check}}),
        ):
            reply = cluster.put(f"/v1/{path}/register", body)
            assert reply.status == 400 and "Scripts are disabled on this agent from remote calls" in reply.text


@pytest.mark.parametrize("runs_scripts", [False, True])
def test_stored_script_runs_only_if_enabled(runs_scripts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prober, "run_script", AsyncMock(return_value=Outcome("passing", "ran")))
    if runs_scripts:
        monkeypatch.setattr(frontend, "CheckRunner", partial(CheckRunner, runs_scripts=True))
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    agent = register(cluster, 0, args=("true",), interval_ns=SECOND_NS)
    cluster.sleep(2)
    assert get_check(cluster, agent).output == ("ran" if runs_scripts else "Scripts are disabled on this agent")
