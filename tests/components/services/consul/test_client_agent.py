"""Tests a client agent's failure detection, failover and synchronization in virtual time."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import Iterator
from typing import Any

import pytest

from quorate.net.http1.client import HttpClient
from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.agent import client_liveness, protocol
from quorate.services.consul.api.discovery import client_agents
from quorate.services.consul.client_agent import agent, servers
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.acl_rows import Mode
from quorate.simulation.harness.agent_host import AgentHost
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import FaultState, Undo
from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.consul_cluster import ConsulCluster, Reply

NAME = "host"
WEB = {"Name": "web", "Address": "192.0.2.1", "Meta": {}, "Check": {"TTL": "1h", "Status": "passing"}}


class AgentCluster(ConsulCluster):
    """Three servers and a client agent, whose application has registered an instance and holds a lock."""

    def __init__(self) -> None:
        super().__init__()
        self.faults = FaultState(self.simulation, self.nodes, None)
        self._application = self.simulation.boot("10.0.1.1")
        self.host = self.start_agent(0)
        self.wait_until(self.is_alive)
        assert self.ask("PUT", "agent/service/register", WEB).status == 200
        session = self.ask("PUT", "session/create").json["ID"]
        assert self.ask("PUT", f"kv/lock?acquire={session}").json is True

    def start_agent(self, number: int) -> AgentHost:
        host = AgentHost(self.simulation, number, NAME, self.nodes.client_addresses())
        host.start()
        return host

    def start_request(self, method: str, path: str, body: Any = None) -> asyncio.Task[Reply]:
        async def send() -> Reply:
            client = HttpClient(*servers.parse_address(self.host.address))
            response = await client.request(method, f"/v1/{path}", {}, json.dumps(body).encode() if body else b"")
            await client.close()
            return Reply(response.status, response.body, dict(response.headers))

        return self.simulation.start(self._application, send())

    def ask(self, method: str, path: str, body: Any = None) -> Reply:
        task = self.start_request(method, path, body)
        self.wait_until(task.done)
        return task.result()

    def start_query(self) -> asyncio.Task[Reply]:
        task = self.start_request("GET", f"kv/lock?index={self.ask('GET', 'kv/lock').index}")
        self.sleep(0.1)
        return task

    def used_server(self) -> int:
        """Return the server to which the agent forwards requests."""
        counts = [self.frontend(node).router.request_count for node in range(3)]
        self.ask("GET", "kv/lock")
        return next(node for node in range(3) if self.frontend(node).router.request_count > counts[node])

    def cut(self, host: str, *nodes: int) -> Undo:
        others = [other for other in map(node_host, nodes) if other != host]
        return self.faults.cut([pair for other in others for pair in ((host, other), (other, host))])

    def node(self) -> rows.Node | None:
        return rows.get_node(self.store(self.leader).table, NAME)

    def is_alive(self) -> bool:
        return rows.is_alive(self.store(self.leader).table, NAME)

    def is_passing(self) -> bool:
        return bool(self.get("/v1/health/service/web?passing", node=self.leader).json)

    def is_locked(self) -> bool:
        return "Session" in self.get("/v1/kv/lock", node=self.leader).json[0]

    def set_used_quota(self, size_bytes: int) -> None:
        for node in range(3):
            self.frontend(node).backend.config.quota.measure = lambda: size_bytes

    def version(self) -> int:
        return int(self.get(protocol.NODE_PATH + NAME).json["version"])


@pytest.fixture
def cluster() -> Iterator[AgentCluster]:
    with isolated_run():  # The `finally` blocks of killed agents must not run during a later test.
        cluster = AgentCluster()
        yield cluster
        vars(cluster).clear()
        gc.collect(0)


@pytest.mark.integration
def test_killed_agent_fails_within_15_seconds_and_recovers(cluster: AgentCluster) -> None:
    cluster.host.kill(power_loss=True)
    cluster.sleep(8)
    assert cluster.is_passing() and cluster.is_locked()
    cluster.sleep(5)
    assert not cluster.is_passing() and not cluster.is_locked()
    cluster.host.start()
    cluster.wait_until(cluster.is_passing, 1)


@pytest.mark.integration
def test_failed_agent_is_removed_later(cluster: AgentCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_liveness, "REMOVE_AFTER_MS", 3_000)
    cluster.host.kill()
    cluster.wait_until(lambda: not cluster.is_alive(), 15)
    cluster.sleep(2)
    assert cluster.node() is not None
    cluster.wait_until(lambda: cluster.node() is None, 2)


@pytest.mark.integration
@pytest.mark.parametrize("outage", ["power loss", "pause", "no quorum"])
def test_long_outage_of_all_servers_fails_no_agent(cluster: AgentCluster, outage: str) -> None:
    def disable(node: int) -> Undo | None:
        if outage == "power loss":
            cluster.nodes.kill(node, power_loss=True)
            return lambda: cluster.nodes.start(node)
        return cluster.faults.pause(node_host(node)) if outage == "pause" else cluster.cut(node_host(node), 0, 1, 2)

    undos = [disable(node) for node in range(3)]
    cluster.sleep(20)
    assert cluster.ask("PUT", "agent/service/register", {"Name": "new"}).status == 200
    for undo in filter(None, undos):
        undo()
    cluster.sleep(16)
    assert cluster.is_locked() and cluster.get("/v1/health/service/new?passing").json


@pytest.mark.integration
def test_heartbeats_and_repeated_registrations_write_no_log_entries(cluster: AgentCluster) -> None:
    cluster.sleep(2)
    index = cluster.nodes.applied_index(0)
    for _ in range(3):
        assert cluster.ask("PUT", "agent/check/pass/service:web").status == 200
        assert cluster.ask("PUT", "agent/service/register", WEB).status == 200
        cluster.sleep(5)
    assert cluster.nodes.applied_index(0) == index and cluster.is_locked()


@pytest.mark.integration
@pytest.mark.parametrize("fault", ["hung", "isolated", "killed"])
def test_heartbeats_and_blocking_queries_leave_a_faulty_server(cluster: AgentCluster, fault: str) -> None:
    server, query = cluster.used_server(), cluster.start_query()
    if fault == "hung":
        cluster.faults.pause(node_host(server))
    elif fault == "isolated":
        cluster.cut(node_host(server), 0, 1, 2)
    else:
        cluster.nodes.kill(server)
    cluster.sleep(6)
    assert not query.done()
    assert cluster.ask("PUT", "kv/lock?flags=7").json is True
    cluster.wait_until(query.done, 1)
    assert query.result().json[0]["Flags"] == 7
    cluster.sleep(9)
    assert cluster.is_locked()


@pytest.mark.integration
def test_blocking_query_follows_the_heartbeats_back_to_the_first_server(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setattr(servers, "REBALANCE_INTERVAL_S", 0)
    cluster: AgentCluster = request.getfixturevalue("cluster")
    first = cluster.used_server()
    heal = cluster.cut(cluster.host.host, first)
    cluster.sleep(6)
    second, query = cluster.used_server(), cluster.start_query()
    heal()
    cluster.sleep(6)
    assert cluster.used_server() == first != second
    cluster.cut(cluster.host.host, second)
    cluster.put("/v1/kv/lock?flags=7")
    cluster.wait_until(query.done, 6)
    assert query.result().json[0]["Flags"] == 7


@pytest.mark.integration
def test_write_with_an_unknown_outcome_is_not_repeated(cluster: AgentCluster) -> None:
    cluster.faults.cut([(node_host(cluster.used_server()), cluster.host.host)])
    reply = cluster.ask("PUT", "kv/new?cas=0")
    assert reply.status == 500 and "may still take effect" in reply.text
    assert cluster.ask("GET", "kv/new").status == 200


@pytest.mark.integration
def test_full_disk_fails_registrations_but_not_the_agent(cluster: AgentCluster) -> None:
    cluster.host.disk.capacity_bytes = cluster.host.disk.used_bytes()
    assert cluster.ask("PUT", "agent/check/fail/service:web").status == 200
    cluster.wait_until(lambda: not cluster.is_passing(), 1)
    for _ in range(2):  # The retry changes nothing, but must not claim that the change is durable.
        assert "cannot save" in cluster.ask("PUT", "agent/maintenance?enable=true").text
    cluster.sleep(13)
    assert cluster.is_locked()
    cluster.host.disk.capacity_bytes = None
    cluster.sleep(6)
    cluster.host.kill(power_loss=True)
    cluster.host.start()
    cluster.sleep(0.1)
    assert set(cluster.ask("GET", "agent/checks").json) == {"_node_maintenance", "service:web"}


@pytest.mark.integration
def test_health_stays_current_at_the_storage_quota(cluster: AgentCluster) -> None:
    cluster.set_used_quota(1 << 60)
    assert cluster.ask("PUT", "agent/service/register", {"Name": "new"}).status == 200
    assert "quota" in cluster.ask("GET", "agent/self").json["Stats"]["agent"]["sync_error"]
    for path, is_passing in (
        ("check/fail/service:web?note=broken", False),
        ("check/pass/service:web", True),
        ("maintenance?enable=true", False),
        ("maintenance?enable=false", True),
    ):
        cluster.ask("PUT", f"agent/{path}")
        cluster.sleep(0.2)
        assert cluster.is_passing() == is_passing
    cluster.host.kill()
    cluster.wait_until(lambda: not cluster.is_alive(), 15)
    cluster.host.start()
    cluster.wait_until(cluster.is_alive, 1)
    cluster.set_used_quota(0)
    cluster.sleep(6)
    assert cluster.get("/v1/catalog/service/new").json


@pytest.mark.integration
def test_replaced_agent_creates_no_session_on_the_node_of_its_namesake(cluster: AgentCluster) -> None:
    namesake = cluster.start_agent(1)
    cluster.sleep(1)
    assert cluster.is_locked()
    heal = cluster.cut(cluster.host.host, 0, 1, 2)
    cluster.wait_until(lambda: (node := cluster.node()) and node.address == namesake.host)
    heal()
    assert "Missing node registration" in cluster.ask("PUT", "session/create").text


@pytest.mark.integration
def test_delayed_registration_does_not_undo_a_leave(cluster: AgentCluster) -> None:
    node = cluster.node()
    assert node is not None
    assert cluster.ask("PUT", "agent/leave").status == 200
    body = {"ID": node.id, "Address": node.address, "Datacenter": "dc1"}
    assert cluster.put(f"{protocol.NODE_PATH}{NAME}?version=0", body).status == 412
    cluster.sleep(2)
    assert cluster.node() is None and not cluster.is_locked()
    cluster.host.start()
    cluster.wait_until(cluster.is_passing, 1)


@pytest.mark.integration
def test_delayed_write_is_refused_after_the_agent_has_undone_its_change(cluster: AgentCluster) -> None:
    version, server = cluster.version(), cluster.used_server()
    undos: list[Undo] = []

    def cut_after_the_read(source: tuple[str, int], target: tuple[str, int], _size: int) -> None:
        if (source[0], target[0]) == (node_host(server), cluster.host.host) and not undos:
            undos.append(cluster.faults.cut((cluster.host.host, node_host(node)) for node in range(3)))

    cluster.simulation.network.on_send = cut_after_the_read
    cluster.ask("PUT", "agent/check/fail/service:web")
    cluster.ask("PUT", "agent/check/pass/service:web")
    cluster.simulation.network.reset(cluster.host.host, node_host(server))
    cluster.sleep(6.2)
    undos[0]()
    cluster.sleep(5)
    body = {"Checks": [{"CheckID": "service:web", "Name": "web", "ServiceID": "web", "Status": "critical"}]}
    assert cluster.put(f"{protocol.UPDATE_PATH}{NAME}?version={version}", body).status == 412
    assert cluster.is_passing() and cluster.is_locked()


@pytest.mark.integration
def test_foreign_instances_are_removed_with_few_writes(cluster: AgentCluster) -> None:
    resume = cluster.cut(servers.parse_address(cluster.host.address)[0], 0, 1, 2)
    before = cluster.get("/v1/catalog/services").json
    flood = [{"Service": {"Verb": "set", "Node": NAME, "Service": {"Service": f"s{number}"}}} for number in range(120)]
    assert cluster.put("/v1/txn", flood).status == 200
    index = cluster.store(0).index
    resume()
    cluster.wait_until(lambda: cluster.get("/v1/catalog/services").json == before)
    assert cluster.store(0).index - index < 5


@pytest.mark.integration
def test_large_body_is_refused_before_the_agent_buffers_it(cluster: AgentCluster) -> None:
    cluster.cut(servers.parse_address(cluster.host.address)[0], 0, 1, 2)
    reply = cluster.ask("PUT", "snapshot", "x" * (9 << 20))
    assert reply.status == 413 and "too large" in reply.text


def test_checks_of_a_service_with_the_longest_name_reach_the_catalog(cluster: AgentCluster) -> None:
    name = "n" * 1024
    assert cluster.ask("PUT", "agent/service/register", WEB | {"Name": name}).status == 200
    for enable, statuses in ("true", ["critical", "passing"]), ("false", ["passing"]):
        assert cluster.ask("PUT", f"agent/service/maintenance/{name}?enable={enable}").status == 200
        assert sorted(check["Status"] for check in cluster.get(f"/v1/health/checks/{name}").json) == statuses


@pytest.mark.parametrize("path", ["maintenance", "service/maintenance/web"])
def test_full_agent_can_enter_maintenance(cluster: AgentCluster, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setattr(agent, "MAX_STATE_BYTES", 1)
    cluster.host.kill(power_loss=False)
    cluster.host.start()
    cluster.sleep(1)
    assert cluster.ask("PUT", "agent/service/register", {"Name": "other"}).status == 507
    assert cluster.is_passing()
    assert cluster.ask("PUT", f"agent/{path}?enable=true").status == 200
    assert not cluster.is_passing()


@pytest.mark.integration
def test_service_whose_outputs_exceed_one_request_is_registered_again(cluster: AgentCluster) -> None:
    checks = [{"CheckID": name, "TTL": "1h", "OutputMaxSize": 1 << 20} for name in "abc"]
    assert cluster.ask("PUT", "agent/service/register", {"Name": "db", "Checks": checks}).status == 200
    for name in "abc":
        cluster.ask("PUT", f"agent/check/update/{name}", {"Status": "passing", "Output": "x" * 400_000})
    assert cluster.put("/v1/catalog/deregister", {"Node": NAME, "ServiceID": "db"}).status == 200
    cluster.sleep(10)
    assert [len(check["Output"]) for check in cluster.get("/v1/health/checks/db").json] == [400_000] * 3


@pytest.mark.integration
def test_failing_check_that_exceeds_the_quota_still_hides_its_instance(cluster: AgentCluster) -> None:
    cluster.set_used_quota(1 << 60)
    replacement = WEB | {"Check": {"CheckID": "new", "TTL": "1h"}}
    assert cluster.ask("PUT", "agent/service/register?replace-existing-checks", replacement).status == 200
    before = cluster.get("/v1/health/service/web?passing")
    cluster.sleep(12)
    assert before.json == [] and cluster.get("/v1/health/service/web?passing").index == before.index
    cluster.ask("PUT", "agent/check/pass/new")
    cluster.wait_until(cluster.is_passing, 1)


@pytest.mark.integration
def test_agent_disables_acls_only_after_a_lookup(cluster: AgentCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def status_with_mode(mode: Mode) -> int:
        monkeypatch.setattr(AccessControl, "_required_mode", lambda self: mode)
        cluster.sleep(10)
        return cluster.ask("GET", "agent/self?token=unknown").status

    assert status_with_mode(Mode.ALLOW) == 403
    with monkeypatch.context() as patch:  # The heartbeats now reach a server that lags.
        stale = protocol.HeartbeatResponse(1, Mode.DISABLED, ())
        patch.setattr(client_agents, "_heartbeat_response", lambda request, index: request.respond(stale))
        assert status_with_mode(Mode.ALLOW) == 403
    assert status_with_mode(Mode.DISABLED) == 200


@pytest.mark.integration
def test_heartbeat_names_the_cluster_of_the_members(cluster: AgentCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ids: list[str] = []
    monkeypatch.setattr(servers.ServerPool, "set_members", lambda pool, addresses, cluster_id: ids.append(cluster_id))
    cluster.wait_until(lambda: bool(ids))
    assert ids[0] == cluster.frontend(0).backend.config.cluster_id != ""
