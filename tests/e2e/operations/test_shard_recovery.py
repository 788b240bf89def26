"""Tests `quorate shard recover` with real processes, after two of five nodes have lost their data."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

import quorate
from quorate.objects.protocol.slots import key_slot
from tests.support.e2e import bank
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually, fail, succeed
from tests.support.e2e.shards import change, shard_list
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

SETTINGS = {"objects": {"code": str(Path(bank.__file__))}}
KEYS = [f"a{number}" for number in range(40)]


def test_shards_are_recovered_from_two_lost_disks_of_five(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(5, SETTINGS, services=["objects"]).start()
    change(cluster, "shard", "reshard", "--shards", "5")
    shards = shard_list(cluster)["shards"]
    emptied, returning = (cluster.node(number) for number in shards[0]["replicas"][1:])
    lost = [str(emptied.config.node), str(returning.config.node)]
    urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes if node not in (emptied, returning)]
    [key, *_] = [key for key in KEYS if any(first <= key_slot(key) <= last for first, last in shards[0]["slots"])]
    assert "is running" in fail(cluster.command("shard", "recover", *lost, "--yes"))

    with quorate.Objects(urls, timeout=READY_TIMEOUT_S) as objects:
        for each in KEYS:
            objects.call(bank.Account.add, each, 1)
        revision = objects.get(bank.Account, key).revision
        watch = objects.watch(bank.Account, key)
        assert next(watch).revision == revision
        # A strong listing through a node waits until its replicas have all writes, so none can be lost.
        for url in urls:
            with quorate.Objects(url, timeout=READY_TIMEOUT_S) as direct:
                assert len([*direct.list(bank.Account)]) == len(KEYS)
        emptied.kill()
        returning.kill()
        shutil.rmtree(emptied.data)
        cluster.start_node(emptied)

        # There is no advice while the cluster group elects a leader.
        advice = f"quorate shard recover {' '.join(lost)}"
        eventually(lambda: advice in cluster.command("status").stdout, "the status advises a recovery")
        eventually(lambda: advice in cluster.command("doctor").stdout, "the doctor advises a recovery")
        plan = succeed(cluster.command("shard", "recover", *lost, "--dry-run"))
        assert "shard 0 has lost its quorum" in plan and "At risk" in plan
        assert "name it too" in fail(cluster.command("shard", "recover", lost[0], "--yes"))
        fail(cluster.command("shard", "recover", *lost))
        assert shard_list(cluster)["recovery"] is None

        started_us = time.time() * 1_000_000
        change(cluster, "shard", "recover", *lost, "--yes", "--no-wait")
        report = change(cluster, "shard", "recover", *lost, "--yes")
        jumped_to = int(report.partition("revisions have jumped to ")[2].split()[0])
        assert started_us < jumped_to < time.time() * 1_000_000
        assert "recovered" in report
        assert all(len(shard["replicas"]) == 3 for shard in shard_list(cluster)["shards"])
        assert objects.get(bank.Account, key).revision > revision + 10**8  # This must not hide the loss.
        with pytest.raises(quorate.SessionLost):
            objects.get(bank.Account, key, consistency="session")
        assert objects.get(bank.Account, key, consistency="session").revision > revision + 10**8
        assert {account.key: account.money for account in objects.list(bank.Account)} == dict.fromkeys(KEYS, 1)
        assert started_us < next(watch).revision < jumped_to + 10**6
        objects.run(bank.transfer, key, KEYS[-1], 1)
        assert any(account.money == 0 for account in watch)

    cluster.start_node(returning)
    returning.exit_code()
    assert "declared lost" in returning.log_text()
    shutil.rmtree(returning.data)
    cluster.start_node(returning)

    def are_all_voters() -> bool:
        members = cluster.members()
        return members is not None and [member["voter"] for member in members["members"]] == [True] * 5

    eventually(are_all_voters, "the lost nodes are voters again")
    assert "nothing to recover" in change(cluster, "shard", "recover", *lost, "--yes")
