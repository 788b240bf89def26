"""Tests node liveness, TTL timers and the assignment of probes in a simulated cluster."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from quorate.services.consul.agent import prober
from quorate.services.consul.agent.check_runner import CheckRunner
from quorate.services.consul.agent.probes import Outcome
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.store import catalog_rows as rows
from tests.support.consul.health_checks import SECOND_NS, get_check, register
from tests.support.consul_cluster import ConsulCluster, all_nodes

pytestmark = pytest.mark.integration


def start_cluster(**settings: Any) -> ConsulCluster:
    cluster = ConsulCluster(settings=ConsulConfig(**settings))
    cluster.sleep(1)
    return cluster


def heartbeat(cluster: ConsulCluster, node: int, agent: str, output: str = "") -> None:
    runner = cluster.frontend(node).backend.component(CheckRunner)
    cluster.run(node, runner.heartbeat(get_check(cluster, agent), "passing", output))


def test_only_the_crashed_leader_becomes_critical_and_it_recovers() -> None:
    cluster = start_cluster()
    crashed = cluster.leader
    before = [get_check(cluster, f"node-{node}", "serfHealth") for node in range(3)]
    cluster.nodes.kill(crashed)
    cluster.sleep(8)
    for node in range(3):
        check = get_check(cluster, f"node-{node}", "serfHealth")
        assert check.status == "critical" if node == crashed else check == before[node]
    cluster.nodes.start(crashed)
    cluster.wait_until(lambda: get_check(cluster, f"node-{crashed}", "serfHealth").status == "passing", 5)


def test_partition_without_a_quorum_makes_no_node_critical() -> None:
    cluster = start_cluster()
    index = cluster.store(cluster.leader).index
    links = list(permutations([cluster.nodes.machine(node).host for node in range(3)], 2))
    for link in links:
        cluster.simulation.network.cut(*link)
    cluster.sleep(7)
    for link in links:
        cluster.simulation.network.heal(*link)
    cluster.sleep(7)
    assert cluster.store(cluster.leader).index == index


def test_heartbeats_through_any_node_write_nothing_and_the_ttl_expires_without_them() -> None:
    cluster = start_cluster()
    agent = register(cluster, 0, ttl_ns=SECOND_NS)
    heartbeat(cluster, 0, agent, "ok")
    cluster.sleep(0.1)
    index = cluster.store(cluster.leader).index
    for node in (0, 1, 2):
        cluster.sleep(0.7)
        heartbeat(cluster, node, agent, "ok")
    assert cluster.store(cluster.leader).index == index
    cluster.sleep(1.3)
    check = get_check(cluster, agent)
    assert (check.status, check.output) == ("critical", "TTL expired (last output before timeout follows): ok")


def test_critical_service_is_deregistered_after_a_minute_even_after_a_restart() -> None:
    cluster = start_cluster()
    agent = register(cluster, 0, ttl_ns=SECOND_NS, deregister_after_ns=SECOND_NS)
    for node in range(3):
        cluster.nodes.kill(node)
    for node in range(3):
        cluster.nodes.start(node)
    cluster.sleep(58)
    assert get_check(cluster, agent).status == "critical"
    cluster.wait_until(lambda: rows.get_service(cluster.store(cluster.leader).table, agent, "web") is None, 10)


@pytest.mark.parametrize("is_shared", [False, True])
def test_probes_continue_after_a_crash(is_shared: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    status, outputs = "passing", iter(range(1000))

    async def run_probe(*_: object) -> Outcome:
        return Outcome(status, str(next(outputs)))

    monkeypatch.setattr(prober, "run_probe", run_probe)
    cluster = start_cluster(shared_agent=is_shared)
    owner = cluster.leader
    agent = register(cluster, owner, tcp="db:1", interval_ns=SECOND_NS)
    cluster.sleep(4.5)
    assert (get_check(cluster, agent).status, get_check(cluster, agent).output) == ("passing", "1")
    assert [node for node in range(3) if cluster.frontend(node).stats()["probes"]] == [owner]
    cluster.nodes.kill(owner)
    status = "warning"
    if not is_shared:
        cluster.nodes.start(owner)
    cluster.sleep(7 if is_shared else 4)
    assert get_check(cluster, agent).status == "warning"
    assert get_check(cluster, agent, "serfHealth").status == "passing"
    assert len(all_nodes(cluster.store(cluster.leader).table)) == (1 if is_shared else 3)


def test_registering_again_restarts_the_ttl() -> None:
    cluster = start_cluster()
    for _ in range(3):
        cluster.put("/v1/agent/check/register", {"Name": "c", "TTL": "1s", "Status": "passing"})
        cluster.sleep(0.7)
    assert get_check(cluster, "node-0").status == "passing"


@pytest.mark.parametrize("event", ["service restarts", "agent is down"])
def test_deregistration_timer_starts_again(event: str) -> None:
    cluster = start_cluster()
    node = cluster.follower
    service = {"Name": "web", "Check": {"TTL": "1s", "DeregisterCriticalServiceAfter": "1m"}}
    cluster.put("/v1/agent/service/register", service, node=node)
    cluster.sleep(50)
    if event == "service restarts":
        cluster.put("/v1/agent/service/register", service, node=node)
    else:
        cluster.nodes.kill(node)
        cluster.sleep(15)
        cluster.nodes.start(node)
    cluster.sleep(55)
    assert cluster.get("/v1/catalog/service/web").json
    cluster.sleep(10)
    assert not cluster.get("/v1/catalog/service/web").json
