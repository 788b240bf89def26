"""Workload activity that checks that transactions over the catalog are atomic, and that their check-and-set works.

A key, a node, an instance and its check are only written or deleted together, so they must share one ModifyIndex.
"""

from __future__ import annotations

from typing import Final

from quorate.simulation.workloads.consul.client import STALE, WorkloadClient, kv_operation

NAME: Final = "external"
"""The name of all four."""


def _operations(verb: str, value: str = "") -> list[dict[str, object]]:
    # The check is critical, because the workload waits for all checks of instances to become so.
    check = {"Node": NAME, "CheckID": NAME, "ServiceID": NAME, "Status": "critical", "Output": value}
    return [
        kv_operation(verb, NAME, value),
        {"Node": {"Verb": verb, "Node": {"Node": NAME, "Address": value}}},
        {"Service": {"Verb": verb, "Node": NAME, "Service": {"Service": NAME, "Address": value}}},
        {"Check": {"Verb": verb, "Check": check}},
    ]


async def use_catalog_transaction(client: WorkloadClient) -> None:
    """Read the four rows, and then replace or delete them on the condition that the node has not changed."""
    reply = await client.request("PUT", f"txn?{STALE}", _operations("get"))
    if not reply.is_answer:
        return
    results, errors = reply.json()["Results"] or (), reply.json()["Errors"] or ()
    indexes = [row["ModifyIndex"] for result in results for row in result.values()] + [0] * len(errors)
    if indexes != [indexes[0]] * 4:
        client.world.fail("atomicity", f"rows that are only written together differ: {reply.body!r}")
    is_deletion, value = client.random.random() < 0.2, client.new_text()
    key, _, service, check = _operations("delete" if is_deletion else "set", value)
    node = {"Node": NAME, "Address": value, "ModifyIndex": indexes[0]}
    guard = {"Node": {"Verb": "delete-cas" if is_deletion else "cas", "Node": node}}
    await client.throttle()
    reply = await client.request("PUT", "txn", [kv_operation("get-or-empty", NAME), key, guard, service, check])
    client.coverage["catalog txns failed"] += reply.status == 409
    if reply.status == 200:
        client.coverage["catalog txns succeeded"] += 1
        if (replaced := reply.json()["Results"][0]["KV"]["ModifyIndex"]) != indexes[0]:
            client.world.fail("atomicity", f"a check-and-set on index {indexes[0]} replaced index {replaced}")
    await client.read(f"health/service/{NAME}", client.linearizable_mode())
