"""Registers and reads health checks in a simulated Consul cluster."""

from __future__ import annotations

from typing import Any

from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import AddService
from tests.support.consul_cluster import ConsulCluster

SECOND_NS = 10**9


def get_check(cluster: ConsulCluster, agent: str, check_id: str = "c") -> rows.Check:
    check = rows.get_check(cluster.store(cluster.leader).table, agent, check_id)
    assert check is not None
    return check


def register(cluster: ConsulCluster, node: int, **definition: Any) -> str:
    backend = cluster.frontend(node).backend
    name = backend.node_name
    check = rows.Check(name, "c", service_id="web", definition=rows.CheckDefinition(**definition), is_managed=True)
    cluster.run(node, backend.submit(AddService(rows.Service(name, "web", "web", is_managed=True), (check,))))
    return name
