"""Tests alias checks in a simulated cluster, both from a server's store and through blocking queries."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from quorate.net.http1.client import ClientResponse
from quorate.services.consul import frontend
from quorate.services.consul.agent.aliases import MAX_HOPS, MAX_OUTAGE_S
from quorate.services.consul.agent.check_runner import CheckRunner
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store.catalog_rows import Check
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul.health_checks import get_check
from tests.support.consul_cluster import ConsulCluster


class Agent:
    """One node with ACLs. If it is remote, it follows an `AliasNode` through its API, as a client agent does."""

    def __init__(self, *, is_remote: bool) -> None:
        self.headers = ROOT
        self.read_count = 0
        self.is_cut_off = False
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(frontend, "CheckRunner", partial(CheckRunner, read_remote=self.read if is_remote else None))
            self.cluster = secured_cluster(1)

    async def read(self, check: Check, target: str) -> ClientResponse:
        self.read_count += 1
        if self.is_cut_off:
            raise ConsulError(500, "no server")
        reply = await self.cluster.call("GET", target, headers=self.headers)
        return ClientResponse(reply.status, reply.headers, reply.body)

    def put(self, path: str, **body: Any) -> None:
        reply = self.cluster.put(f"/v1/{path}", body, headers=ROOT)
        assert reply.status == 200, reply.text

    def add_alias(self, name: str = "web", **fields: Any) -> None:
        body = {"Name": name, "Check": {"CheckID": name, "Name": name, **fields}}
        assert self.cluster.put("/v1/agent/service/register", body, headers=self.headers).status == 200

    def use_token(self, rules: dict[str, Any]) -> str:
        token = create_token(self.cluster, {"service": {"web": {"policy": "write"}}} | rules)
        self.headers = {"x-consul-token": token["SecretID"]}
        return str(token["AccessorID"])

    def health(self, name: str = "web") -> tuple[str, str]:
        self.cluster.sleep(0.5)
        check = get_check(self.cluster, "node-0", name)
        return check.status, check.output


@pytest.fixture(params=["stored", "remote"])
def agent(request: pytest.FixtureRequest) -> Agent:
    return Agent(is_remote=request.param == "remote")


def test_alias_follows_an_instance_and_its_node(agent: Agent) -> None:
    register = partial(agent.put, "catalog/register", Node="db 1", Address="10.0.0.9")
    missing = ("critical", "Service DB could not be found on node db 1")
    agent.add_alias(AliasNode="db 1", AliasService="DB")
    agent.add_alias("host", AliasNode="db 1")
    assert (agent.health(), agent.health("host")) == (missing, ("critical", "Node db 1 could not be found"))
    register(Service={"Service": "other"}, Check={"Name": "unrelated", "ServiceID": "other"})
    assert agent.health() == missing
    register(Service={"ID": "db", "Service": "postgres"})
    assert agent.health() == ("passing", "No checks found.")
    register(Check={"Name": "lag", "ServiceID": "db", "Status": "warning", "Output": "5s"})
    assert (agent.health(), agent.health("host")[0]) == (("warning", 'Aliased check "lag" failing: 5s'), "passing")
    register(Check={"Name": "disk", "Output": 'Aliased check "x" failing: ' * MAX_HOPS})
    assert agent.health()[0] == agent.health("host")[0] == "critical"
    register(Check={"Name": "disk", "Status": "passing"})
    agent.put("catalog/deregister", Node="db 1", CheckID="lag")
    assert agent.health() == ("passing", "All checks passing.")
    agent.put("catalog/deregister", Node="db 1", ServiceID="db")
    assert agent.health() == missing


@pytest.mark.integration
def test_failure_passes_through_a_cycle_and_ends_with_its_cause(agent: Agent) -> None:
    for name, target in ("ab", "bc", "ca"):
        agent.add_alias(name, AliasNode="node-0", AliasService=target, OutputMaxSize=1)
    agent.put("agent/check/register", Name="cause", ServiceID="a", TTL="1h")
    for verb, status in (("fail", "critical"), ("warn", "warning"), ("pass", "passing")):
        agent.put(f"agent/check/{verb}/cause")
        agent.cluster.sleep(2)
        before = agent.cluster.store(0).index, agent.read_count
        assert [agent.health(name)[0] for name in "abc"] == [status] * 3
        assert (agent.cluster.store(0).index, agent.read_count) == before


def test_alias_of_a_node_reads_with_its_token(agent: Agent) -> None:
    agent.put("agent/service/register", Name="db", Check={"TTL": "1h", "Status": "passing"})
    nodes, services = ({kind: {"": {"policy": "read"}}} for kind in ("node_prefix", "service_prefix"))
    for rules, expected in ((nodes, "not be found"), (services, "not be found"), (nodes | services, "All checks")):
        token_id = agent.use_token(rules)
        agent.add_alias(AliasNode="node-0", AliasService="db")
        assert expected in agent.health()[1]
    agent.cluster.delete(f"/v1/acl/token/{token_id}", headers=ROOT)
    assert agent.health() == ("critical", "Failure checking aliased node or service: ACL not found")


def test_local_alias_shows_only_what_its_token_could_read() -> None:
    agent = Agent(is_remote=True)
    agent.put("agent/check/register", Name="hidden node check", TTL="1h")
    agent.put("agent/service/register", ID="db-1", Name="db")
    agent.use_token({"service_prefix": {"db": {"policy": "read"}}})
    agent.add_alias(AliasService="db-1")
    assert agent.health() == ("passing", "No checks found.")
    agent.put("agent/service/register", ID="db-1", Name="secret")
    assert "could not be found" in agent.health()[1]
    agent.add_alias(AliasService="db-1")
    assert "could not be found" in agent.health()[1]
    assert agent.read_count == 0


@pytest.mark.integration
def test_remote_alias_backs_off_and_fails_only_after_a_long_outage() -> None:
    agent = Agent(is_remote=True)
    agent.is_cut_off = True
    agent.add_alias(AliasNode="node-0", Status="passing")
    agent.cluster.sleep(MAX_OUTAGE_S - 1)
    assert agent.health()[0] == "passing" and agent.read_count < 20
    agent.cluster.sleep(5)
    assert agent.health() == ("critical", "Failure checking aliased node or service: no server")
    agent.is_cut_off = False
    agent.cluster.wait_until(lambda: agent.health()[0] == "passing", 5)


@pytest.mark.parametrize("is_shared", [False, True])
def test_alias_continues_after_a_crash(is_shared: bool) -> None:
    cluster = ConsulCluster(settings=ConsulConfig(shared_agent=is_shared))
    cluster.sleep(1)
    owner = cluster.leader
    name = cluster.frontend(owner).backend.node_name
    cluster.put("/v1/agent/service/register", {"Name": "db", "Check": {"TTL": "1h"}}, node=owner)
    cluster.put("/v1/agent/check/register", {"Name": "c", "AliasService": "db"}, node=owner)
    cluster.nodes.kill(owner)
    assert cluster.put("/v1/agent/check/pass/service:db", node=cluster.leader).status == 200
    if not is_shared:
        cluster.nodes.start(owner)
    cluster.wait_until(lambda: get_check(cluster, name).status == "passing", 5)
