"""Tests how the nodes of a cluster treat the clients of another release during a rollout."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.objects.deployment import Deployment

FIRST = """
class Stock(quorate.Object):
    items: int = 0

    def add(self) -> "Stock":
        self.items += 1
        return self

    def total(self) -> int:
        return self.items

@quorate.transaction
async def add(t: quorate.Transaction) -> Stock:
    return (await t.get(Stock, "apples")).add()
"""
SECOND = FIRST.replace("quorate.Object", "quorate.Object, version=2")


@pytest.mark.integration
@pytest.mark.parametrize("path", ["/stock/apples/add", "/add"])
def test_only_code_of_the_callers_version_runs_a_request(path: str) -> None:
    def send(node: int, versions: str, **headers: str) -> Any:
        status, body = cluster.http("POST", path, {}, node, quorate_class_versions=versions, **headers)
        return body.get("items", status)

    cluster = Deployment(source=FIRST)
    assert send(0, "stock=1", idempotency_key="early") == 1
    assert [send(node, "stock=2") for node in range(3)] == [412] * 3
    assert send(0, "stock=2", idempotency_key="refused") == 412

    assert cluster.deploy(SECOND, 2) == [2]
    assert [send(node, "other=7, stock=2") for node in range(3)] == [2, 3, 4]
    assert [send(node, "stock=1") for node in range(3)] == [412] * 3
    assert [send(node, "stock=1", idempotency_key="early") for node in range(3)] == [1] * 3
    assert send(2, "stock=2", idempotency_key="refused") == 412, "a delayed copy must not take effect"
    assert [send(0, text) for text in ("stock", "Stock=1", "stock=-1", "a=1," * 600 + "a=1")] == [400] * 4
    assert cluster.http("POST", path, {})[1]["items"] == 5
    assert cluster.http("POST", "/stock/apples/total", {}, quorate_class_versions="stock=1") == (200, 5)


@pytest.mark.integration
def test_nodes_log_the_checks_warning_about_a_reset_field(caplog: pytest.LogCaptureFixture) -> None:
    first = """
import msgspec
class Place(msgspec.Struct):
    shelf: int = 0

class Stock(quorate.Object):
    place: Place | None = None
    def move(self, place: Place) -> None: self.place = place
"""
    second, cluster = first.replace("shelf", "floor: int = 0; shelf"), Deployment(source=first)
    for node in range(3):
        [problem] = cluster.check(second).clients.reset_fields
        assert "Place.floor" in problem.reason and problem.affects == ("Stock.move",)
        assert cluster.deploy(second, node) == [2]
        assert caplog.text.count(str(problem)) == node + 1
    assert not cluster.check(second).clients.reset_fields
