"""Workload activities that use Consul's KV store as registers, and record them for the linearizability checker.

Every written value is unique, so a ModifyIndex stands for one value, and a check-and-set on the index is recorded as a
compare-and-set on that value. A request for several keys is recorded as one operation per key. The two keys under
`PAIR_PREFIX` are always written together, which shows whether transactions are atomic.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

from quorate.checking.history import JsonValue
from quorate.simulation.harness.history import OpenOperation
from quorate.simulation.workloads.activities import KEY_COUNT
from quorate.simulation.workloads.consul.client import STALE, Reply, WorkloadClient, kv_operation, value_of

REGISTER_PREFIX: Final = "registers/"
REGISTERS: Final = tuple(f"{REGISTER_PREFIX}{number}" for number in range(KEY_COUNT))
PAIR_PREFIX: Final = "pair/"
PAIR: Final = (f"{PAIR_PREFIX}a", f"{PAIR_PREFIX}b")


@contextmanager
def _record(client: WorkloadClient, *calls: tuple[str, str, JsonValue]) -> Iterator[list[OpenOperation]]:
    """Open an operation for each (name, key, argument)."""
    with ExitStack() as stack:
        history = client.world.history
        yield [stack.enter_context(history.operation(f, argument, key=key)) for f, key, argument in calls]


def _finish_writes(operations: Sequence[OpenOperation], reply: Reply, result: JsonValue = None) -> None:
    for operation in operations:
        if reply.status == 200:
            operation.ok(result)
        elif reply.is_answer or reply.was_refused:
            operation.fail()
        else:
            operation.unknown()


async def read_keys(client: WorkloadClient, path: str, keys: Sequence[str]) -> Reply:
    """Read `path`, which must cover `keys`, and record the value or absence of each key."""
    with _record(client, *(("get", key, None) for key in keys)) as operations:
        reply = await client.read(path, client.linearizable_mode())
        values = {entry["Key"]: value_of(entry) for entry in reply.json() or ()}
        for key, operation in zip(keys, operations, strict=True):
            if reply.is_answer:
                operation.ok(values.get(key))
            else:
                operation.fail()
    return reply


async def put_key(client: WorkloadClient, key: str) -> None:
    value = client.new_text()
    with _record(client, ("put", key, value)) as operations:
        _finish_writes(operations, await client.request("PUT", f"kv/{key}", value.encode()))


async def delete_keys(client: WorkloadClient, path: str, keys: Sequence[str]) -> None:
    with _record(client, *(("delete", key, None) for key in keys)) as operations:
        _finish_writes(operations, await client.request("DELETE", path))


async def use_register(client: WorkloadClient) -> None:
    """Read, write or delete a random register, or read all of them."""
    key, roll = client.random.choice(REGISTERS), client.random.random()
    if roll < 0.35:
        await read_keys(client, f"kv/{key}", [key])
    elif roll < 0.42:
        await read_keys(client, f"kv/{REGISTER_PREFIX}?recurse", REGISTERS)
    elif roll < 0.5:
        await client.read(f"kv/{key}", STALE)
    elif roll < 0.75:
        await put_key(client, key)
    elif roll < 0.92:
        await put_key(client, key)
        client.switch_server()  # Another node is most likely to be behind right after a write.
        await read_keys(client, f"kv/{key}", [key])
    else:
        await delete_keys(client, f"kv/{key}", [key])


async def _read_version(client: WorkloadClient, key: str) -> tuple[str | None, int]:
    """Return a value that `key` has had and its ModifyIndex, or (None, 0), which asks a check-and-set to create it."""
    entries = (await client.read(f"kv/{key}", STALE)).json()
    return (value_of(entries[0]), entries[0]["ModifyIndex"]) if entries else (None, 0)


async def check_and_set(client: WorkloadClient) -> None:
    """Write a register on the condition that it has not changed since a stale read."""
    key, value = client.random.choice(REGISTERS), client.new_text()
    old, index = await _read_version(client, key)
    await client.throttle()
    with _record(client, ("cas", key, [old, value])) as operations:
        reply = await client.request("PUT", f"kv/{key}?cas={index}", value.encode())
        _finish_writes(operations, reply, reply.json())
    client.coverage["cas conflicts"] += reply.json() is False


async def use_transaction(client: WorkloadClient) -> None:
    """Write one register and read it back, then check-and-set another. A conflict must undo the first write."""
    key, guard = client.random.sample(REGISTERS, 2)
    value, guard_value = client.new_text(), client.new_text()
    old, index = await _read_version(client, guard)
    await client.throttle()
    body = [
        kv_operation("set", key, value),
        kv_operation("get", key),
        kv_operation("cas", guard, guard_value, Index=index),
    ]
    with _record(client, ("put", key, value), ("cas", guard, [old, guard_value])) as (put, cas):
        reply = await client.request("PUT", "txn", body)
        if reply.status == 409:
            put.fail()
            cas.ok(False)
            client.coverage["txns failed"] += 1
        else:
            _finish_writes((put, cas), reply)
    if reply.status == 200:
        client.coverage["txns succeeded"] += 1
        entries = [result["KV"] for result in reply.json()["Results"]]
        if value_of(entries[1]) != value or len({entry["ModifyIndex"] for entry in entries}) != 1:
            client.world.fail("atomicity", f"expected one index and a read of {value!r}, got {reply.body!r}")


async def use_pair(client: WorkloadClient) -> None:
    """Write or delete both keys of the pair in one request, or check that a read finds them equal."""
    roll = client.random.random()
    if roll < 0.4:
        value = client.new_text()
        await client.request("PUT", "txn", [kv_operation("set", key, value) for key in PAIR])
    elif roll < 0.5:
        await client.request("DELETE", f"kv/{PAIR_PREFIX}?recurse")
    else:
        reply = await client.read(f"kv/{PAIR_PREFIX}?recurse", STALE if roll < 0.7 else client.linearizable_mode())
        versions = [(entry["Value"], entry["ModifyIndex"]) for entry in reply.json() or ()]
        if versions and versions != [versions[0]] * len(PAIR):
            client.world.fail("atomicity", f"keys that are only written together differ: {reply.body!r}")
