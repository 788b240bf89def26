"""Tests for campaigns on a Dask cluster. The integration ones start a real scheduler and two worker processes."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from quorate.common.compilation.finder import PACKAGE_DIR
from quorate.simulation.runner import dask_pool
from quorate.simulation.runner.campaign import run_campaign
from quorate.simulation.runner.code_identity import code_identity
from quorate.simulation.runner.dask_pool import ClusterError, DaskPool
from quorate.simulation.runner.process_pool import HANG
from quorate.simulation.runtime.plan import Plan
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.paths import ROOT
from tests.support.simulation.fake_runs import run_nondeterministic, run_passing, run_spinning

CAMPAIGN = (
    "simulate",
    "--seeds",
    "10",
    "--duration",
    "2",
    "--clients",
    "2",
    "--faults",
    "crash",
    "--no-liveness",
    "--json",
)


class DaskCluster:
    """A Dask scheduler and its workers, each in its own process group."""

    def __init__(self, directory: Path) -> None:
        self.processes: list[subprocess.Popen[bytes]] = []
        self._directory = directory
        self.address = ""

    def start_scheduler(self) -> None:
        file = self._directory / "scheduler.json"
        self._start("scheduler", "--port", "0", "--dashboard-address", ":0", "--scheduler-file", str(file))
        eventually(
            lambda: file.exists() and file.read_text().rstrip().endswith("}"), "the scheduler has started", scaled(120)
        )
        self.address = json.loads(file.read_text())["address"]

    def start_worker(self, *options: str, source: Path = PACKAGE_DIR.parent) -> subprocess.Popen[bytes]:
        return self._start("worker", self.address, "--nthreads", "1", *options, source=source)

    def _start(self, *arguments: str, source: Path = PACKAGE_DIR.parent) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "dask", *arguments, "--host", "127.0.0.1", "--no-dashboard"]
        environment = os.environ | {"PYTHONPATH": f"{source}:{ROOT}", "DASK_TEMPORARY_DIRECTORY": str(self._directory)}
        self.processes.append(subprocess.Popen(command, cwd=self._directory, env=environment, start_new_session=True))
        return self.processes[-1]

    def pool(self, function: Any) -> DaskPool[Any, Any]:
        return DaskPool(self.address, lambda _: None, function)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DaskCluster]:
    pytest.importorskip("distributed")
    cluster = DaskCluster(tmp_path)
    try:
        cluster.start_scheduler()
        yield cluster
    finally:
        for process in cluster.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def start_campaign(*options: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "quorate", *CAMPAIGN, *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def results_of(campaign: subprocess.Popen[str], exit_code: int = 0) -> dict[str, Any]:
    output, errors = campaign.communicate()
    assert (campaign.returncode, errors.count("Traceback")) == (exit_code, 0), errors
    return {name: value for name, value in json.loads(output).items() if name != "elapsed_s"}


def test_missing_dask_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "distributed", None)
    result = CliRunner().invoke(main, ["simulate", "--scheduler", "localhost:1"])
    assert (result.exit_code, result.output) == (
        69,
        "Error: Dask is not installed: pip install 'quorate-cluster[dask]'\n",
    )


@pytest.mark.integration
@pytest.mark.parametrize("address", ["127.0.0.1:1", "nonsense://"])
def test_unreachable_scheduler_is_explained(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    pytest.importorskip("distributed")
    monkeypatch.setattr(dask_pool, "CONNECT_TIMEOUT_S", 0.5)
    result = CliRunner().invoke(main, ["simulate", "--scheduler", address])
    assert result.exit_code == 69
    assert result.output.startswith(f"Error: cannot use the Dask scheduler at {address}")


@pytest.mark.integration
@pytest.mark.parametrize("address", ["localhost", "tls://127.0.0.1:1"])
def test_command_exits_after_a_malformed_address(address: str) -> None:
    pytest.importorskip("distributed")
    command = [sys.executable, "-m", "quorate", "simulate", "--scheduler", address]
    assert subprocess.run(command, capture_output=True, timeout=scaled(60), check=False).returncode == 69


@pytest.mark.integration
def test_waiting_for_workers_is_explained_even_with_json(cluster: DaskCluster) -> None:
    campaign = start_campaign("--scheduler", cluster.address)
    assert campaign.stderr is not None
    assert "no workers" in campaign.stderr.readline()
    cluster.processes[0].kill()
    assert results_of(campaign, 69)["cluster_error"]


@pytest.mark.integration
def test_campaign_with_interruption_and_killed_worker_equals_local_one(cluster: DaskCluster, tmp_path: Path) -> None:
    cluster.start_worker()
    victim = cluster.start_worker("--no-nanny")
    expected = results_of(start_campaign("--jobs", "1"))
    journal = tmp_path / "journal"

    def finished_runs() -> int:
        return journal.read_bytes().count(b"\n") - 1 if journal.exists() else 0

    campaign = start_campaign("--scheduler", cluster.address, "--resume", str(journal))
    eventually(lambda: finished_runs() >= 2, "two runs have finished", scaled(120))
    campaign.send_signal(signal.SIGINT)
    assert results_of(campaign, 130)["interrupted"]
    runs_before = finished_runs()

    campaign = start_campaign("--scheduler", cluster.address, "--resume", str(journal))
    eventually(lambda: finished_runs() > runs_before, "another run has finished", scaled(120))
    victim.kill()
    assert finished_runs() < 9, "the campaign ended too early to test anything"
    assert results_of(campaign) == expected
    assert finished_runs() == 10, "no seed may run twice"


@pytest.mark.integration
def test_hung_and_nondeterministic_runs_are_reported(cluster: DaskCluster) -> None:
    cluster.start_worker("--nthreads", "2")
    plans = [Plan(seed=seed) for seed in range(5)]
    summaries = run_campaign(plans, run_spinning, cluster.pool, keep_going=True, limit_s=lambda _: 3.0)
    assert {summary.plan.seed: summary.check for summary in summaries} == {0: "", 1: HANG, 2: "", 3: "", 4: ""}
    summaries = run_campaign(plans, run_nondeterministic, cluster.pool, keep_going=True, twice=True)
    assert [summary.plan.seed for summary in summaries if summary.check] == [3]


@pytest.mark.integration
def test_closing_a_campaign_frees_the_worker(cluster: DaskCluster) -> None:
    cluster.start_worker()
    assert len(list(run_campaign([Plan(seed=0)], run_passing, cluster.pool))) == 1
    pool = cluster.pool(run_spinning)
    pool.submit(pool.idle[0], Plan(seed=1), 1000.0)
    assert pool.wait(2.0) == []
    pool.close()
    assert len(list(run_campaign([Plan(seed=0)], run_passing, cluster.pool))) == 1


@pytest.mark.integration
def test_worker_with_different_source_is_refused(cluster: DaskCluster, tmp_path: Path) -> None:
    copy = shutil.copytree(PACKAGE_DIR, tmp_path / "source/quorate", ignore=shutil.ignore_patterns("built"))
    with (copy / "simulation/runtime/loop.py").open("a") as file:
        file.write("ITERATION_COST_S *= 2\n")
    cluster.start_worker(source=copy.parent)
    with pytest.raises(ClusterError, match=r"the Dask worker at .* runs CPython .*, but this command runs CPython"):
        list(run_campaign([Plan(seed=0)], run_passing, cluster.pool))


@pytest.mark.integration
@pytest.mark.parametrize("module", ["quorate", "msgspec"])
def test_worker_with_broken_installation_is_refused(cluster: DaskCluster, tmp_path: Path, module: str) -> None:
    (tmp_path / "source").mkdir()
    (tmp_path / f"source/{module}.py").write_text("raise ImportError('not installed')")
    worker = cluster.start_worker("--no-nanny", source=tmp_path / "source")
    with pytest.raises(ClusterError, match="not installed"):
        list(run_campaign([Plan(seed=0)], run_passing, cluster.pool))
    assert worker.poll() is None


def test_code_identity_differs_without_assertions(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = code_identity()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "flags", SimpleNamespace(optimize=1))
        assert code_identity.__wrapped__() != expected


@pytest.mark.integration
def test_lost_scheduler_ends_the_campaign(cluster: DaskCluster) -> None:
    with pytest.raises(ClusterError, match="cannot use the Dask scheduler"):
        list(run_campaign([Plan(seed=0)], run_passing, cluster.pool, on_tick=cluster.processes[0].kill))
