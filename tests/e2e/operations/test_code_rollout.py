"""Tests that clients do not notice rollouts of the objects' code in a sharded cluster of real processes."""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

import pytest

import quorate
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, pause, running
from tests.support.e2e.shards import change
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.marks import soak

pytestmark = pytest.mark.processes

KEYS = [f"a{number}" for number in range(24)]
FIRST = """
import quorate

class Account(quorate.Object):
    money: int = 0
    bonus_points: int = 0

    def add(self, amount: int) -> int:
        self.money += amount
        return self.money

    def reward_later(self, points: int) -> None:
        self.later(0.2).call(Account.reward, self.key, points)
        self.later(0.2).run(reward_again, self.key, points)

    def reward(self, points: int) -> None:
        self.bonus_points += points

    def totals(self) -> tuple[int, int]:
        return self.money, self.bonus_points

@quorate.transaction
async def transfer(t: quorate.Transaction, source: str, target: str, amount: int) -> None:
    (await t.get(Account, source)).add(-amount)
    (await t.get(Account, target)).add(amount)

@quorate.transaction
async def reward_again(t: quorate.Transaction, key: str, points: int) -> None:
    (await t.get(Account, key)).reward(points)
"""
ADDED_FIELD = FIRST.replace("    money: int = 0\n", "    money: int = 0\n    last: int = 0\n").replace(
    "self.money += amount", "self.money, self.last = self.money + amount, amount"
)
UPGRADE = """
    @classmethod
    def __upgrade__(cls, state: dict[str, object], version: int) -> None:
        state["score"] = state.pop("bonus_points")

    def add("""
RENAMED_FIELD = (
    ADDED_FIELD.replace("bonus_points", "score")
    .replace("quorate.Object)", "quorate.Object, version=2)")
    .replace("\n    def add(", UPGRADE)
)
NEW_METHOD = RENAMED_FIELD.replace(
    "    def totals(", "    def add_twice(self, amount: int) -> None:\n        self.add(2 * amount)\n\n    def totals("
)
UNSET_FIELD = NEW_METHOD.replace("    last: int = 0\n", "    last: int = 0\n    note: str = ''\n")
INCOMPATIBLE = NEW_METHOD.replace("money", "cents")


def load(source: str) -> dict[str, Any]:
    namespace: dict[str, Any] = {"__name__": __name__}
    exec(compile(source, "bank.py", "exec", dont_inherit=True), namespace)
    return namespace


def write_release(directory: Path, source: str) -> Path:
    path = directory / f"release-{len([*directory.glob('release-*')])}" / "bank.py"
    path.parent.mkdir()
    path.write_text(source)
    return path


class Clients:
    """Sends requests that must all succeed, starting at each node in turn, and records the totals that they lead to."""

    def __init__(self, cluster: Cluster) -> None:
        self.urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes]
        self.money, self.points = Counter[str](), Counter[str]()
        self.code = load(FIRST)
        self.round_count = 0
        self.has_failed = False

    def run(self, stopping: threading.Event) -> None:
        random = Random(0)
        orders = [self.urls[first:] + self.urls[:first] for first in range(len(self.urls))]
        clients = [quorate.Objects(urls, timeout=READY_TIMEOUT_S) for urls in orders]
        try:
            for client in cycle(clients):
                if stopping.is_set():
                    break
                self._run_round(client, random)
                self.round_count += 1
                pause(0.15)
        except BaseException:
            self.has_failed = True
            raise
        finally:
            for client in clients:
                client.close()

    def _run_round(self, client: quorate.Objects, random: Random) -> None:
        account, (source, target), amount = self.code["Account"], random.sample(KEYS, 2), random.randrange(1, 100)
        self.money[source] += amount
        assert client.call(account.add, source, amount) == self.money[source]
        client.run(self.code["transfer"], source, target, amount)
        self.money.update({source: -amount, target: amount})
        client.call(account.reward_later, target, amount)
        self.points[target] += 2 * amount
        if hasattr(account, "add_twice"):
            client.call(account.add_twice, target, amount)
            self.money[target] += 2 * amount
        assert client.call(account.totals, target)[0] == self.money[target]
        with suppress(quorate.VersionMismatch):  # During the migration, a node may send a state of the other version.
            assert client.get(account, target).money == self.money[target]
            client.get(account, source, consistency="eventual")
            if self.round_count % 5 == 0:
                assert sum(each.money for each in client.list(account)) == self.money.total()

    def wait_for_rounds(self) -> None:
        """Wait until each client has had another turn."""
        count = self.round_count + len(self.urls)
        eventually(lambda: self.has_failed or self.round_count > count, "requests continue")
        assert not self.has_failed


@pytest.mark.parametrize("shard_count", [4, *soak(12)])
def test_no_request_fails_during_rollouts_and_rollbacks(
    make_cluster: MakeCluster, tmp_path: Path, shard_count: int
) -> None:
    first_path = write_release(tmp_path, FIRST)
    cluster = make_cluster(6, {"objects": {"code": str(first_path)}}, services=["objects"]).start()
    change(cluster, "shard", "reshard", "--shards", str(shard_count))
    clients, configs = Clients(cluster), [node.config_path.read_text() for node in cluster.nodes]

    def deploy(node: Node, source: str) -> None:
        assert node.stop() == 0
        path, log_size = write_release(tmp_path, source), len(node.log_text())
        node.config_path.write_text(configs[node.node].replace(str(first_path), str(path)))
        cluster.start_node(node)
        if source == INCOMPATIBLE:
            node.wait_for_log("money: int was removed", log_size)
        else:
            eventually(lambda: is_ready(node), f"node {node.node} is ready")
        clients.wait_for_rounds()
        assert source != INCOMPATIBLE or not is_ready(node)

    # Each release starts before the previous one has reached all nodes. That saves restarts, and mixes four schemas.
    with running(clients.run):
        clients.wait_for_rounds()
        for node, source in zip(cluster.nodes, 2 * [ADDED_FIELD] + 2 * [RENAMED_FIELD] + [NEW_METHOD], strict=False):
            deploy(node, source)
        clients.code = load(NEW_METHOD)
        clients.wait_for_rounds()
        deploy(cluster.nodes[0], UNSET_FIELD)
        deploy(cluster.nodes[1], INCOMPATIBLE)
        for number in (5, 0, 1, 2, 3):
            deploy(cluster.nodes[number], NEW_METHOD)

    expected = {key: (clients.money[key], clients.points[key]) for key in KEYS}
    with quorate.Objects(clients.urls, timeout=READY_TIMEOUT_S) as client:
        eventually(lambda: not [*client.tasks()], "all timers have fired", every_s=0.2)
        assert {key: client.call(clients.code["Account"].totals, key) for key in KEYS} == expected
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text(), node.log_text()[-4000:]


def is_ready(node: Node) -> bool:
    return node.get_json("/readyz") is not None
