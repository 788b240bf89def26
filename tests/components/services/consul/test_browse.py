"""Tests for the web console's view of the Consul service."""

from __future__ import annotations

import asyncio

import pytest

from quorate.services.common.browse import (
    HOLDER_CHANGED,
    KEY_CHANGED,
    KEY_EXISTS,
    MAX_AGENTS,
    MAX_CHECKS_PER_AGENT,
    MAX_INSTANCES_PER_SERVICE,
    MAX_SERVICES_PER_AGENT,
    PAGE_SIZE,
)
from quorate.services.consul.browse import ConsulBrowser
from quorate.services.consul.store.catalog import RegisterClientAgent, SetAgentHealth
from quorate.services.consul.store.catalog_rows import Node
from tests.support.console import show_and_delete
from tests.support.consul_cluster import ConsulCluster


def start() -> tuple[ConsulCluster, ConsulBrowser]:
    cluster = ConsulCluster(node_count=1)
    return cluster, ConsulBrowser(cluster.frontend(0).backend)


def test_keys_are_listed_in_pages_and_deleted() -> None:
    cluster, browser = start()
    for key in ("app", "app0", *(f"app/{number:03}" for number in range(PAGE_SIZE + 1))):
        cluster.put(f"/v1/kv/{key}", b"secret")
    root = cluster.run(0, browser.entries(b"", b"", b""))
    assert [(entry.path, entry.descendants) for entry in root.entries] == [("app", 0), ("app/", 101), ("app0", 0)]
    start_of_second = cluster.run(0, browser.entries(b"app/", b"", b"")).next.encode()
    assert [entry.name for entry in cluster.run(0, browser.entries(b"app/", start_of_second, b"")).entries] == ["100"]
    assert [entry.path for entry in cluster.run(0, browser.entries(b"", b"", b"077")).entries] == ["app/077"]
    item = cluster.run(0, browser.item(b"app"))
    assert item is not None and (len(item.value or ""), item.size_bytes) == (6, 6)
    assert cluster.run(0, show_and_delete(browser, b"app")) is None and cluster.get("/v1/kv/app").status == 404
    assert cluster.run(0, browser.delete(b"\xff", 1)) == KEY_CHANGED


def test_only_one_of_two_concurrent_edits_succeeds() -> None:
    cluster, browser = start()
    assert [cluster.run(0, browser.create(b"key", value)) for value in (b"0", b"1")] == [None, KEY_EXISTS]
    revision = cluster.get("/v1/kv/key").json[0]["ModifyIndex"]

    async def edit() -> list[str | None]:
        return await asyncio.gather(*[browser.update(b"key", value, revision) for value in (b"a", b"b")])

    assert cluster.run(0, edit()) == [None, KEY_CHANGED]


def test_only_the_listed_holder_is_unlocked() -> None:
    cluster, browser = start()
    cluster.put("/v1/catalog/register", {"Node": "vm", "Address": "10.0.0.1"})
    session = cluster.put("/v1/session/create", {"Name": "ann", "Node": "vm", "Checks": []}).json["ID"]
    assert cluster.put(f"/v1/kv/a/b?acquire={session}").json
    [listed] = cluster.run(0, browser.sessions()).sessions
    assert (listed.session, listed.keys, listed.count) == (session, ["a/b"], 1)
    [lock] = cluster.run(0, browser.wait_queues())
    assert (lock.name, lock.claims[0].owner) == ("a/b", "ann")
    assert cluster.run(0, browser.unlock(b"a/b", lock.claims[0].token - 1)) == HOLDER_CHANGED
    assert cluster.run(0, browser.unlock(b"a/b", lock.claims[0].token)) is None
    assert cluster.run(0, browser.wait_queues()) == [] and cluster.run(0, browser.sessions()).count == 0


def test_least_healthy_instances_are_listed_and_output_is_hidden_from_observers() -> None:
    cluster, browser = start()
    for number in range(MAX_INSTANCES_PER_SERVICE + 1):
        check = {"Name": "disk", "Status": "warning" if number == 9 else "passing", "Output": "secret"}
        service = {"Service": "web", "Port": 80}
        cluster.put(
            "/v1/catalog/register", {"Node": f"vm{number}", "Address": "::1", "Service": service, "Check": check}
        )
    web = cluster.run(0, browser.catalog()).services[0]
    assert web.counts == {"passing": MAX_INSTANCES_PER_SERVICE, "warning": 1}
    assert len(web.instances) == MAX_INSTANCES_PER_SERVICE
    first = web.instances[0]
    assert (first.node, first.address, first.checks[0].output) == ("vm9", "[::1]:80", "secret")


@pytest.mark.integration
def test_least_healthy_of_a_thousand_agents_are_listed_and_the_others_can_be_searched() -> None:
    cluster, browser = start()
    submit = cluster.frontend(0).backend.submit

    async def register() -> None:
        nodes = [Node(f"Host-{number}", f"fd00::{number}") for number in range(1_000)]
        await asyncio.gather(*[submit(RegisterClientAgent(node, 0)) for node in nodes])
        await submit(SetAgentHealth("Host-999", is_alive=False))

    cluster.run(0, register())
    cluster.put("/v1/catalog/register", {"Node": "without-agent", "Address": "::1"})
    for number in range(20):
        check = {"Name": f"check-{number}", "Status": "critical" if number == 9 else "warning"}
        body = {"Node": "Host-99", "Address": "::1", "Service": {"Service": f"web-{number}"}, "Check": check}
        cluster.put("/v1/catalog/register", body)
    overview = cluster.run(0, browser.agents(""))
    assert (len(overview.agents), overview.count, overview.failed_count) == (MAX_AGENTS, 1_000, 1)
    assert [agent.name for agent in overview.agents[:3]] == ["Host-999", "Host-99", "Host-0"]
    busy = overview.agents[1]
    assert (len(busy.services), len(busy.failing_checks)) == (MAX_SERVICES_PER_AGENT, MAX_CHECKS_PER_AGENT)
    assert (busy.service_count, busy.failing_check_count, busy.failing_checks[0].name) == (20, 20, "check-9")
    for search in ("hOST-777", "::777"):
        assert [each.name for each in cluster.run(0, browser.agents(search)).agents] == ["Host-777"]
