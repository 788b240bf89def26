"""Tests a watch in a real client process, while real nodes are resharded, killed and given new code."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

import quorate
from tests.support.e2e import bank
from tests.support.e2e.cluster import READY_TIMEOUT_S, background, eventually
from tests.support.e2e.shards import change
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

WATCHER = """
import signal, sys, quorate, bank
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    with quorate.Objects(sys.argv[1:], timeout=120) as objects:
        for account in objects.watch(bank.Account, "a"):
            print(account.money, flush=True)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_watch_survives_a_reshard_a_crash_and_new_code(make_cluster: MakeCluster, tmp_path: Path) -> None:
    code, output = tmp_path / "bank.py", tmp_path / "output"
    code.write_text(Path(bank.__file__).read_text())
    cluster = make_cluster(3, {"objects": {"code": str(code)}}, services=["objects"]).start()
    urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes]
    command = [sys.executable, "-W", "error", "-c", WATCHER, *urls]
    with (
        background(command, output, cwd=tmp_path) as watcher,
        quorate.Objects(urls, timeout=READY_TIMEOUT_S) as objects,
    ):

        def write_and_wait() -> None:
            balances = [objects.call(bank.Account.add, "a", 1) for _ in range(10)]
            eventually(lambda: str(balances[-1]) in output.read_text().split(), "the watch has the final state")

        write_and_wait()
        change(cluster, "shard", "reshard", "--shards", "2")
        write_and_wait()
        cluster.node(0).kill()
        write_and_wait()
        code.write_text(code.read_text().replace("money: int = 0", 'money: int = 0\n    note: str = ""'))
        cluster.start_node(cluster.node(0))
        assert cluster.node(1).stop() == 0
        write_and_wait()
        assert watcher.stop(signal.SIGINT) == 0
    *seen, last = (line for line in output.read_text().splitlines() if not line.startswith("failing over from"))
    assert last == "interrupted"
    assert seen == sorted({*seen}, key=int)
    assert not any("Traceback" in node.log_text() for node in cluster.nodes)
