"""Tests the readiness of real nodes while one of them catches up after a pause."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.e2e.cluster import eventually
from tests.support.e2e.preload import SLOW_SYNCS, build_library
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def test_only_the_lagging_node_is_unready(make_cluster: MakeCluster, tmp_path: Path) -> None:
    replication = {"max_in_flight_bytes": 1 << 16, "max_message_bytes": 1 << 16}
    cluster = make_cluster(settings={"replication": replication, "timing": {"election_timeout_ms": 1500}})
    library = build_library(tmp_path, SLOW_SYNCS)
    for node in cluster.nodes:
        node.variables = {"LD_PRELOAD": str(library), "SLOW_SYNCS_WHILE": str(node.directory / "slow")}
    cluster.start()

    def unready() -> list[int]:
        return [node.node for node in cluster.nodes if node.get_json("/readyz") is None]

    def conditions() -> set[str]:
        return {each["code"] for node in cluster.nodes for each in node.get_json("/status")["conditions"]}

    eventually(lambda: not unready(), "all nodes are ready")
    late, client = cluster.followers()[0], cluster.client([cluster.leader()])
    late.suspend()
    for _ in range(200):  # The slow disk needs more than a minute for these entries.
        client.retry(client.set, "/", bytes(1 << 16))
    (late.directory / "slow").touch()
    late.resume()
    eventually(lambda: "lagging" in conditions() and unready() == [late.node], "the node is unready", every_s=0.3)
    (late.directory / "slow").unlink()
    eventually(lambda: not unready(), "the node has caught up")

    for result in [client.set_async("/", bytes(1000)) for _ in range(2000)][::200]:
        result.wait()
        assert len(unready()) < 3

    cluster.leader().kill()
    eventually(lambda: len(unready()) == 1, "the survivors are ready")
