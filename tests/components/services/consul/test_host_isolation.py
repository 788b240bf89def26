"""Tests that neither another host nor a caller without rights can change or disturb a host's node."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from quorate.net.http1.client import HttpClient
from quorate.services.consul.client_agent.config import AgentConfig
from quorate.services.consul.client_agent.settings import AclSettings, TokenSettings
from quorate.simulation.harness.agent_host import AgentHost
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul.random_requests import catalog_operation as operation
from tests.support.consul_cluster import ConsulCluster

ID = "99999999-2222-3333-4444-555555555555"
EXTERNAL = {"Node": "victim", "Address": "10.9.9.9", "ID": ID}


@pytest.fixture
def cluster() -> ConsulCluster:
    return secured_cluster(1)


def token_for(cluster: ConsulCluster, node: str) -> dict[str, str]:
    return {"x-consul-token": create_token(cluster, {"node": {node: {"policy": "write"}}})["SecretID"]}


def join(cluster: ConsulCluster, node: str) -> dict[str, str]:
    """Register a client agent with `ID`, and return the header with its token."""
    headers, path = token_for(cluster, node), f"/v1/internal/agent/node/{node}"
    version = cluster.get(path, headers=headers).json["version"]
    body = {"ID": ID, "Address": "10.1.1.1", "Datacenter": "dc1"}
    assert cluster.put(f"{path}?version={version}", body, headers=headers).status == 200
    return headers


def node_names(cluster: ConsulCluster) -> list[str]:
    return [node["Node"] for node in cluster.get("/v1/catalog/nodes", headers=ROOT).json]


@pytest.mark.parametrize("is_agent", [True, False])
@pytest.mark.parametrize(("verb", "name"), [("delete", ""), ("delete", "attacker"), ("set", "attacker")])
def test_copied_node_id_gives_no_access_to_its_node(
    cluster: ConsulCluster, is_agent: bool, verb: str, name: str
) -> None:
    if is_agent:
        join(cluster, "victim")
    else:
        cluster.put("/v1/catalog/register", EXTERNAL, headers=ROOT)
    attack = [operation("Node", "delete", "attacker"), operation("Node", verb, name, ID=ID)]
    cluster.put("/v1/txn", attack, headers=join(cluster, "attacker"))
    assert "victim" in node_names(cluster)


def test_copied_node_id_does_not_block_or_divert_updates(cluster: ConsulCluster) -> None:
    owner = token_for(cluster, "victim")
    cluster.put("/v1/catalog/register", EXTERNAL, headers=owner)
    join(cluster, "attacker")
    assert cluster.put("/v1/catalog/register", EXTERNAL, headers=owner).status == 200
    assert cluster.put("/v1/txn", [operation("Node", "set", "victim", ID=ID)], headers=owner).status == 200
    cluster.put("/v1/txn", [operation("Node", "delete", "victim", ID=ID)], headers=ROOT)
    assert node_names(cluster) == ["attacker", "node-0"]


def test_host_that_keeps_leaving_does_not_keep_another_from_joining(cluster: ConsulCluster) -> None:
    victim, attacker = "/v1/internal/agent/node/victim", join(cluster, "attacker")
    version = cluster.get(victim, headers=ROOT).json["version"]
    assert cluster.put("/v1/catalog/deregister", {"Node": "attacker"}, headers=attacker).status == 200
    body = {"ID": ID, "Address": "10.1.1.2", "Datacenter": "dc1"}
    assert cluster.put(f"{victim}?version={version}", body, headers=ROOT).status == 200


class Host(AgentHost):
    """A client agent that has a token for its node, but no other ACL settings."""

    def __init__(self, cluster: ConsulCluster) -> None:
        super().__init__(cluster.simulation, 0, "victim", cluster.nodes.client_addresses())
        self._acl = AclSettings(tokens=TokenSettings(agent=token_for(cluster, "victim")["x-consul-token"]))

    def load_config(self) -> AgentConfig:
        config = super().load_config()
        return dataclasses.replace(config, settings=replace(config.settings, acl=self._acl))

    def status_of(self, method: str, target: str, body: object = b"", headers: dict[str, str] | None = None) -> int:
        async def send() -> int:
            client = HttpClient(self.host, 8500)
            data = body if isinstance(body, bytes) else json.dumps(body).encode()
            response = await client.request(method, target, headers or {}, data)
            await client.close()
            return response.status

        assert self.machine is not None
        return self._simulation.run(self.machine, send())


@pytest.fixture
def host(cluster: ConsulCluster) -> Iterator[Host]:
    host = Host(cluster)
    yield host
    host.stop(should_leave=False)  # The `finally` blocks of a killed agent would run during a later test.
    cluster.wait_until(lambda: host.machine is None)


def test_agent_that_starts_during_an_outage_does_not_lend_its_token(cluster: ConsulCluster, host: Host) -> None:
    cluster.nodes.kill(0)
    host.start()
    cluster.sleep(1)
    host.status_of("PUT", "/v1/agent/maintenance?enable=true")
    cluster.nodes.start(0)
    cluster.sleep(10)
    assert [check["CheckID"] for check in cluster.get("/v1/health/node/victim", headers=ROOT).json] == ["serfHealth"]


def test_anonymous_caller_cannot_evict_cached_tokens(
    cluster: ConsulCluster, host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.services.consul.client_agent.tokens.MAX_CACHED_TOKENS", 4)
    host.start()
    cluster.sleep(2)
    assert host.status_of("GET", "/v1/agent/self", headers=ROOT) == 200
    for count in range(5):  # HTTP drops the spaces around a header's value.
        host.status_of("GET", f"/v1/agent/self?token=anonymous{'+' * count}")
    cluster.nodes.kill(0)
    assert host.status_of("GET", "/v1/agent/self", headers=ROOT) == 200
