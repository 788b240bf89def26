"""Tests the Consul catalog, health and agent endpoints on a simulated cluster."""

from __future__ import annotations

import random
from typing import Any

import pytest

from quorate.services.consul.api.discovery.listing import MAX_INLINE_ITEMS
from quorate.services.consul.store import catalog_rows as rows
from tests.support.consul_cluster import ConsulCluster, all_nodes

REGISTER = "/v1/agent/service/register"


def start(node_count: int = 3) -> ConsulCluster:
    cluster = ConsulCluster(node_count=node_count)
    cluster.wait_until(lambda: len(all_nodes(cluster.store(0).table)) == node_count)
    return cluster


def instance_ids(cluster: ConsulCluster, query: str) -> list[str]:
    return [item["Service"]["ID"] for item in cluster.get(f"/v1/health/service/{query}").json]


def test_only_changes_to_a_service_wake_its_queries() -> None:
    cluster = start()
    web = {"Name": "web", "Check": {"TTL": "1m"}}
    cluster.put(REGISTER, web)
    cluster.put("/v1/agent/check/pass/service:web")
    index = cluster.get("/v1/health/service/web").index
    health = cluster.start_get(f"/v1/health/service/web?index={index}", node=1)
    listing = cluster.start_get(f"/v1/catalog/service/web?index={index}", node=2)
    cluster.put("/v1/agent/check/pass/service:web")
    cluster.put(REGISTER, web)
    cluster.put(REGISTER, {"Name": "webshop", "Check": {"TTL": "1m"}})
    cluster.put("/v1/agent/service/deregister/webshop")
    cluster.sleep(0.2)
    assert not health.done()
    cluster.put("/v1/agent/check/warn/service:web")
    cluster.sleep(0.2)
    assert health.result().json[0]["Checks"][1]["Status"] == "warning" and not listing.done()
    cluster.put("/v1/agent/service/deregister/web")
    cluster.sleep(0.2)
    assert listing.result().json == [] and listing.result().index > index


def test_other_agent_accepts_an_id_only_if_it_is_unique() -> None:
    cluster = start()
    cluster.put(REGISTER, {"Name": "web"}, node=1)
    assert cluster.put("/v1/agent/check/register", {"Name": "up", "ServiceID": "web", "TTL": "1m"}).status == 200
    assert instance_ids(cluster, "web?passing") == []
    assert cluster.put("/v1/agent/check/pass/up", node=2).status == 200
    assert instance_ids(cluster, "web?passing") == ["web"]
    assert cluster.get("/v1/agent/services").json == {}
    cluster.put(REGISTER, {"Name": "web"}, node=2)
    assert cluster.put("/v1/agent/service/deregister/web").status == 409
    cluster.put("/v1/agent/service/deregister/web", node=2)
    assert list(cluster.get("/v1/agent/checks", node=1).json) == ["up"]
    cluster.put("/v1/agent/service/deregister/web")
    assert instance_ids(cluster, "web") == []


def test_catalog_endpoints_cannot_change_what_an_agent_owns() -> None:
    cluster = start(1)
    cluster.put(REGISTER, {"Name": "web", "Check": {"TTL": "1m"}})
    node, index = cluster.get("/v1/agent/self").json["Config"]["NodeName"], cluster.store(0).index
    assert cluster.put("/v1/catalog/register", {"node": node, "address": "elsewhere"}).json is True
    edits: list[tuple[str, dict[str, Any]]] = [
        ("register", {"Service": {"Service": "web"}}),
        ("register", {"Service": {"Service": "new"}, "Check": {"CheckID": "SERFHEALTH"}}),
        ("deregister", {"ServiceID": "WEB"}),
        ("deregister", {"ServiceID": "consul"}),
        ("deregister", {"CheckID": "service:web"}),
        ("deregister", {}),
    ]
    for verb, body in edits:
        assert cluster.put(f"/v1/catalog/{verb}", {"Node": node, "Address": "a", **body}).status == 400
    assert cluster.store(0).index == index


def test_maintenance_removes_instances_from_passing() -> None:
    cluster = start(1)
    cluster.put(REGISTER, {"Name": "web"})
    for path in ("/v1/agent/maintenance", "/v1/agent/service/maintenance/web"):
        cluster.put(f"{path}?enable=true")
        cluster.put(f"{REGISTER}?replace-existing-checks", {"Name": "web"})
        assert instance_ids(cluster, "web?passing") == []
        reply = cluster.get("/v1/agent/health/service/name/web?format=text")
        assert (reply.status, reply.text) == (503, "maintenance")
        cluster.put(f"{path}?enable=false")
        assert instance_ids(cluster, "web?passing") == ["web"]


def test_large_service_is_listed_and_watched() -> None:
    cluster = start(1)
    count = MAX_INLINE_ITEMS + 1
    for number in range(count):
        service = {"Service": "web", "ID": str(number), "Tags": ["all", f"T{number}"]}
        body = {"Node": "n", "Address": "a", "NodeMeta": {"rack": "1"}, "Service": service}
        cluster.put("/v1/catalog/register", body | {"Check": {"Name": str(number), "ServiceID": str(number)}})
    assert instance_ids(cluster, "web?tag=all&tag=t7&node-meta=rack:1") == ["7"]
    assert cluster.get("/v1/health/state/any?node-meta=rack:2").json == []
    assert len(cluster.get("/v1/health/state/critical?node-meta=rack:1").json) == count
    assert len(cluster.get("/v1/catalog/node/n").json["Services"]) == count
    query = cluster.start_get(f"/v1/health/service/web?index={cluster.store(0).index}")
    cluster.put("/v1/catalog/deregister", {"Node": "n", "ServiceID": "7"})
    cluster.sleep(0.2)
    assert len(query.result().json) == count - 1


def random_edit(rng: random.Random) -> tuple[str, dict[str, Any]]:
    node, pick = rng.choice("nNm"), rng.choice
    if rng.random() < 0.25:
        return "deregister", {"Node": node, **pick([{}, {"ServiceID": pick("ij")}, {"CheckID": pick("cd")}])}
    body: dict[str, Any] = {"Node": node, "Address": pick("aaab"), "NodeMeta": {"k": pick("1112")}}
    if rng.random() < 0.6:
        body["Service"] = {"ID": pick("iIj"), "Service": pick("sSt"), "Tags": [pick("xy")]}
    if rng.random() < 0.6:
        body["Check"] = {"Name": pick("cCd"), "ServiceID": pick(["", "i", "j"]), "Status": pick(["", "passing"])}
    return "register", body


@pytest.mark.integration
@pytest.mark.parametrize("edit_count", [60, pytest.param(1500, marks=pytest.mark.soak)])
def test_index_grows_whenever_a_result_changes_and_no_rows_are_left_behind(edit_count: int) -> None:
    cluster, rng = start(1), random.Random(edit_count)
    keys = set(cluster.store(0).keys(b"c", 1000))
    targets = [
        *(f"/v1/catalog/{path}" for path in ("nodes", "services?node-meta=k:1", "service/s", "node/n")),
        *(f"/v1/health/{path}" for path in ("service/s", "checks/s", "node/n", "state/any?node-meta=k:1")),
        *(f"/v1/health/{path}" for path in ("service/s?passing&tag=x", "checks/s?node-meta=k:1")),
    ]
    replies = {target: cluster.get(target) for target in targets}
    for number in range(edit_count):
        verb, body = random_edit(rng)
        reply = cluster.put(f"/v1/catalog/{verb}", body)
        assert reply.status == 200 or "Missing service registration" in reply.text
        for target, old in replies.items():
            # An unknown parameter has no effect, except that it bypasses the cache of responses.
            replies[target] = new = cluster.get(f"{target}{'&' if '?' in target else '?'}unique={number}")
            assert cluster.get(target) == new
            assert new.index > old.index or (new.index, new.json) == (old.index, old.json), (target, body)
        # A filter bypasses the cache of instances.
        assert cluster.get("/v1/health/service/s?filter=Service.Port==0") == replies["/v1/health/service/s"]
    for node in "nm":
        cluster.put("/v1/catalog/deregister", {"Node": node})
    assert set(cluster.store(0).keys(b"c", 1000)) == keys | {rows.DELETION_INDEX_KEY}


def test_service_that_loses_a_check_to_another_gets_a_new_index() -> None:
    cluster = start(1)
    cluster.put(REGISTER, {"Name": "old", "Check": {"CheckID": "up", "TTL": "1m"}})
    index = cluster.get("/v1/health/checks/old").index
    cluster.put(REGISTER, {"Name": "new", "Check": {"CheckID": "up", "TTL": "1m"}})
    reply = cluster.get("/v1/health/checks/old")
    assert reply.json == [] and reply.index > index


def test_case_folding_does_not_depend_on_the_unicode_version() -> None:
    assert rows.node_key("ÉΣ-Ж") == rows.node_key("éσ-ж")
    # Unicode 14 (Python 3.11) added the first of these capital letters, and Unicode 16 (Python 3.14) the second.
    assert rows.fold_case("\u2c2f\ua7cb") == "\u2c2f\ua7cb"


def test_known_id_renames_a_node_unless_a_healthy_node_has_the_name() -> None:
    """The expected results are those of Consul 1.7.3, except that an agent cannot be renamed."""
    cluster = start(1)
    (agent,) = cluster.get("/v1/catalog/nodes").json
    first, second = (f"{digit * 8}-1111-1111-1111-111111111111" for digit in "ab")

    def register(name: str, node_id: str, **fields: Any) -> int:
        return cluster.put("/v1/catalog/register", {"Node": name, "ID": node_id, "Address": "host", **fields}).status

    def nodes() -> dict[str, int]:
        return {node["Node"]: node["CreateIndex"] for node in cluster.get("/v1/catalog/nodes").json if node != agent}

    register("a", first, Service={"Service": "web"})
    create_index = nodes()["a"]
    assert register("b", first.upper()) == 200
    assert nodes() == {"b": create_index} and instance_ids(cluster, "web") == []
    assert register("b", second, Check={"CheckID": "serfHealth", "Status": "passing"}) == 200
    assert [register("b", first), register("c", first), register("b", first)] == [500, 200, 500]
    assert register("d", agent["ID"]) == 400
    assert list(nodes()) == ["b", "c"]
    for name in "bc":
        cluster.put("/v1/catalog/deregister", {"Node": name})
    assert cluster.store(0).count(rows.NODES_BY_ID) == 1
