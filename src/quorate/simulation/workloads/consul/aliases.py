"""Workload activity that changes the targets of alias checks, and the check that the aliases end up following them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from quorate.simulation.workloads.consul.client import WorkloadClient

TARGETS: Final = ("aliased-0", "aliased-1")
"""External nodes with one check each. An alias has the name of its target."""


async def use_alias(client: WorkloadClient) -> None:
    """Register an alias with the current agent, and change or remove its target through a random node."""
    target = client.random.choice(TARGETS)
    body = {"Name": f"alias-of-{target}", "Check": {"Name": target, "AliasNode": target}}
    await client.request("PUT", "agent/service/register", body)
    client.switch_server()
    if status := client.random.choice(("passing", "passing", "warning", "critical", "")):
        check = {"Name": "target", "Status": status}
        await client.request("PUT", "catalog/register", {"Node": target, "Address": "192.0.2.1", "Check": check})
    else:
        await client.request("PUT", "catalog/deregister", {"Node": target})


def find_stale_alias(client: WorkloadClient, checks: Sequence[Any]) -> str:
    """Describe an alias whose status differs from its target's, if there is one."""
    statuses = {check["Node"]: check["Status"] for check in checks if check["Node"] in TARGETS}
    for alias in (check for check in checks if check["Type"] == "alias"):
        if alias["Status"] != (expected := statuses.get(alias["Name"], "critical")):
            return f"{alias['Name']} is {expected}, but its alias on {alias['Node']} is {alias['Status']}"
        client.coverage["aliases verified"] += 1
    return ""
