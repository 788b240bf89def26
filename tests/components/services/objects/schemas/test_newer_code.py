"""Tests that a node hands the work that its code cannot run to a node with newer code."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.task_info import TaskPage
from tests.support.objects.deployment import HttpCluster

pytestmark = pytest.mark.integration


OLD = """
import asyncio, quorate
from quorate import crdt

class Stock(quorate.Object, allow_delete=True):
    items: int = 0

    def add(self, count: int) -> int:
        self.items += count
        return self.items

    def add_later(self, key: str, delay: float) -> None:
        self.later(delay).call(Stock.add, key, 10)
        self.later(delay).run(restock, [key])

    def who(self) -> str | None:
        return self.caller

class Votes(quorate.EventualObject):
    count: crdt.Counter

@quorate.transaction
async def restock(t: quorate.Transaction, keys: list[str]) -> list[int]:
    return [stock.add(100) for stock in await asyncio.gather(*[t.get(Stock, key) for key in keys])]
"""
NEW = (
    OLD.replace("items: int = 0", "items: int = 0\n    note: str = ''")
    .replace("count: int)", "count: int, times: int = 1)")
    .replace("+= count", "+= count * times")
    .replace("    def who", "    def label(self) -> None:\n        self.note = 'new'\n\n    def who")
    .replace("crdt.Counter\n", "crdt.Counter\n\n    def vote(self) -> None:\n        self.count.increment()\n")
    + """
class Shelf(quorate.Object, allow_delete=False):
    size: int

@quorate.transaction
async def build(t: quorate.Transaction, size: int) -> str:
    return (await t.create(Shelf, size=size)).key
"""
)
INCOMPATIBLE = OLD.replace("items", "pieces").replace("+= count", "+= 1_000_000")
OLD_NODE, NEW_NODE = 0, 3


def definitions(source: str) -> list[object]:
    namespace: dict[str, Any] = {"__name__": __name__}
    exec(compile(source, "shop.py", "exec", dont_inherit=True), namespace)
    return [*namespace.values()]


class Shop(HttpCluster):
    """Four nodes, of which the last has newer code and leads no shard."""

    def __init__(self, shard_count: int) -> None:
        super().__init__(served=definitions(OLD), node_count=4)
        self.shard_count = shard_count
        if shard_count > 1:
            self.reshard(shard_count)
        self.deploy(NEW_NODE, NEW)

    def deploy(self, node: int, source: str) -> None:
        if self.nodes.is_up(node):
            self.nodes.kill(node)
            self.sleep(2)
        self.code = UserCode(definitions(source))
        self.boot(node)
        self.wait_until(lambda: node in self.routers() and self.has_verdict(node))
        self.wait_until(lambda: all(self.nodes.nodes[peer].connectivity.reaches(node) for peer in self.routers()))

    def has_verdict(self, node: int) -> bool:
        return self.frontend(node).catalogue is not None or self.frontend(node).schemas.is_refused

    def tasks(self) -> TaskPage:
        page = self.run(OLD_NODE, self.frontend(OLD_NODE).list_tasks({}, 5))
        assert isinstance(page, TaskPage)
        return page


@pytest.fixture(params=[1, 3], ids=["unsharded", "sharded"])
def shop(request: pytest.FixtureRequest) -> Shop:
    shop = Shop(request.param)
    for key in "abc":
        assert shop.http("POST", f"/stock/{key}/label", {}) == (200, None)
    return shop


def test_old_node_serves_newer_data_and_new_names(shop: Shop) -> None:
    for _ in range(2):
        assert shop.http("POST", "/stock/a/add", {"count": 1}, idempotency_key="a") == (200, 1)
        assert shop.http("POST", "/restock", {"keys": [*"abcd"]}, idempotency_key="r") == (200, [101, 100, 100, 100])
    assert shop.http("POST", "/stock/e/add", {"count": 2, "times": 3}) == (200, 6)
    for level in ("strong", "session", "bounded; max-age=1", "eventual"):
        assert shop.http("GET", "/stock/a", quorate_consistency=level) == (200, {"items": 101, "note": "new"})
    assert [each["state"]["items"] for each in shop.http("GET", "/stock")[1]["objects"]] == [101, 100, 100, 100, 6]
    assert shop.http("DELETE", "/stock/b") == (200, True)
    who = shop.frontend(OLD_NODE).call(ObjectName("stock", "a"), "who", b"{}", caller="ann")
    assert shop.run(OLD_NODE, who).value == b'"ann"'

    status, key = shop.http("POST", "/build", {"size": 4})
    assert (status, shop.http("GET", f"/shelf/{key}")) == (200, (200, {"size": 4}))
    assert [each["key"] for each in shop.http("GET", "/shelf")[1]["objects"]] == [key]
    assert shop.http("DELETE", f"/shelf/{key}")[0] == 403
    assert shop.http("POST", "/votes/v/vote", {}, quorate_consistency="all") == (200, None)
    assert shop.http("GET", "/votes/v") == (200, {"count": 1})

    for path in ("/stock/a/missing", "/stock/e/missing", "/missing/a/add", "/missing"):
        assert shop.http("POST", path, {})[0] == 404, path
    assert shop.http("POST", "/stock/a/add", {"count": "one"})[0] == 400


def test_requests_are_retryable_and_tasks_wait_without_a_newer_node(shop: Shop) -> None:
    for key in "abc":
        assert shop.http("POST", "/stock/e/add_later", {"key": key, "delay": 3}) == (200, None)
    shop.nodes.kill(NEW_NODE)
    shop.sleep(2)
    requests: list[Any] = [("POST", "/stock/a/add", {"count": 1}), ("POST", "/restock", {"keys": ["b"]})]
    for request in [*requests, ("GET", "/stock/a"), ("GET", "/stock"), ("POST", "/stock/e/label"), ("GET", "/shelf")]:
        status, problem = shop.http(*request)
        assert (status, problem["error"]) == (503, "NeedsNewerCode"), request
    for number, request in enumerate(requests):
        assert shop.http(*request, idempotency_key=f"key-{number}")[0] in (503, 504)
    assert shop.http("POST", "/stock/e/add", {"count": 1})[0] == 503, "its parameters have changed"
    assert shop.http("POST", "/restock", {"keys": ["e"]}) == (200, [100])
    assert shop.http("POST", "/stock/e/missing")[0] == shop.http("POST", "/missing")[0] == 404
    shop.sleep(5)
    assert [(task.state, task.attempts) for task in shop.tasks().tasks] == 6 * [("pending", 0)]
    assert all("newer code" in str(task.error) for task in shop.tasks().tasks)

    shop.deploy(NEW_NODE, NEW)
    shop.wait_until(lambda: not shop.tasks().tasks)
    assert shop.http(*requests[0], idempotency_key="key-0") == (200, 111)
    assert shop.http(*requests[1], idempotency_key="key-1") == (200, [210])


def test_node_with_refused_code_hands_on_all_requests(shop: Shop) -> None:
    assert shop.http("POST", "/stock/e/add", {"count": 1}) == (200, 1)
    shop.deploy(1, INCOMPATIBLE)
    assert shop.frontend(1).schemas.is_refused
    for shard_id, shard in shop.frontend(1).shards.items():
        while (leader := shop.leader_of(shard_id)) != 1:
            node = shop.nodes.nodes[leader]
            group = next(group for group in node.groups() if group.shard == shard_id)
            shop.run(leader, node.leader_transfer.transfer(group, "request", "a test", 1))
            shop.sleep(0.5)
        assert shard.call_queues.is_leader()
    keys = [*"efghij"]
    assert [shop.http("POST", f"/stock/{key}/add", {"count": 1}, 1)[1] for key in keys] == [2, 1, 1, 1, 1, 1]
    assert shop.http("POST", "/restock", {"keys": ["a", "e"]}, 1) == (200, [100, 102])
    assert shop.http("GET", "/stock/e", node=1)[1]["items"] == 102
    assert "/build" in shop.http("GET", "/openapi.json", node=1)[1]["paths"]
    assert shop.http("POST", "/stock/e/missing", node=1)[0] == shop.http("POST", "/missing", node=1)[0] == 404
