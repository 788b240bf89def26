"""The rows for the ZooKeeper API. Both servers are called with kazoo."""

from __future__ import annotations

import contextlib
import itertools
import queue
from collections.abc import Iterator
from functools import cache, partial
from typing import Any

from kazoo.client import KazooClient

from harness.cluster import send_four_letter_word
from survey_suite.measurement import TRIAL_SIZE, Operation, api_row, moved, stored
from survey_suite.servers import Server

VALUE = b"v" * 100
STORED_ZNODES, BYTES = stored(1000, 20_000, "znodes"), moved(1000, 500_000, "bytes")


@contextlib.contextmanager
def _session(server: Server) -> Iterator[Any]:
    client = KazooClient(server.endpoint, timeout=30)
    client.start()
    try:
        yield client
    finally:
        client.stop()
        client.close()


def connect(server: Server) -> Any:
    """Return a kazoo client whose session ends with the row."""
    return server.row_resources.enter_context(_session(server))


def fill(client: Any, parent: str, count: int, is_ephemeral: bool = False) -> None:
    client.ensure_path(parent)
    for batch in itertools.batched(range(count), 500, strict=False):
        transaction = client.transaction()
        for number in batch:
            transaction.create(f"{parent}/{number:05}", VALUE, ephemeral=is_ephemeral)
        assert all(isinstance(path, str) for path in transaction.commit())


@cache
def warm_up(server: Server) -> None:
    """Send enough requests for the JVM to compile its common paths, which would otherwise flatter Quorate."""
    with _session(server) as client:
        client.ensure_path("/warm")
        for _ in range(20):
            reads = [call("/warm") for call in (client.get_async, client.get_children_async) for _ in range(100)]
            for response in [*reads, *(client.set_async("/warm", VALUE) for _ in range(200))]:
                response.get()


def client_for(server: Server, size: int) -> Any:
    """Return a client for the row. Only a trial has inputs that are too small to need a warm server."""
    if size > TRIAL_SIZE:
        warm_up(server)
    return connect(server)


@cache
def _data_set(server: Server, count: int) -> str:
    fill(client_for(server, count), f"/znodes{count}", count)
    return f"/znodes{count}"


def get(server: Server, count: int) -> Operation:
    client, parent = connect(server), _data_set(server, count)
    return Operation(lambda: client.get(f"{parent}/00007"), lambda result: result[0] == VALUE)


def stat_parent(server: Server, count: int) -> Operation:
    client, parent = connect(server), _data_set(server, count)
    return Operation(lambda: client.exists(parent), lambda stat: stat.numChildren == count)


def create_and_delete(server: Server, count: int) -> Operation:
    client, parent = connect(server), _data_set(server, count)
    return Operation(
        lambda: client.delete(client.create(f"{parent}/item-", VALUE, ephemeral=True, sequence=True)),
        lambda _: client.exists(parent).numChildren == count,
    )


def get_children(server: Server, count: int) -> Operation:
    client, parent = connect(server), _data_set(server, count)
    return Operation(
        lambda: client.get_children(parent), lambda names: len(names) == count, create_and_delete(server, count).call
    )


def set_value(server: Server, size: int) -> Operation:
    client, value = client_for(server, size), b"v" * size
    client.ensure_path("/value")
    return Operation(lambda: client.set("/value", value), lambda stat: stat.dataLength == size)


def get_value(server: Server, size: int) -> Operation:
    client = connect(server)
    set_value(server, size).call()
    return Operation(lambda: client.get("/value"), lambda result: len(result[0]) == size)


def multi(server: Server, count: int) -> Operation:
    client, parent = connect(server), _data_set(server, count)

    def call() -> Any:
        transaction = client.transaction()
        for number in range(count):
            transaction.set_data(f"{parent}/{number:05}", VALUE)
        return transaction.commit()

    return Operation(call, lambda stats: [stat.dataLength for stat in stats] == [len(VALUE)] * count)


def trigger_watch(server: Server, count: int) -> Operation:
    client, parent, events = connect(server), _data_set(server, count), queue.SimpleQueue[Any]()
    for response in [client.exists_async(f"{parent}/{number:05}", lambda _: None) for number in range(1, count)]:
        response.get()

    def call() -> Any:
        client.get(f"{parent}/00000", events.put)
        client.set(f"{parent}/00000", VALUE)
        return events.get(timeout=30)

    return Operation(call, lambda event: event.type == "CHANGED")


def close_session(server: Server, count: int) -> Operation:
    observer, owner = client_for(server, count), connect(server)

    def before() -> None:
        owner.start()
        fill(owner, "/ephemeral", count, is_ephemeral=True)

    return Operation(owner.stop, lambda _: observer.exists("/ephemeral").numChildren == 0, before)


def monitor(server: Server, count: int) -> Operation:
    _data_set(server, count)
    return Operation(lambda: send_four_letter_word(server.endpoint, "mntr"), lambda text: "zk_znode_count" in text)


row = partial(api_row, "ZooKeeper API", "ZooKeeper")
ROWS = [
    row("getData", STORED_ZNODES, get),
    row("getData of a value", BYTES, get_value),
    row("exists of a parent", STORED_ZNODES, stat_parent),
    row("getChildren", moved(1000, 20_000, "znodes"), get_children),
    row("setData", BYTES, set_value),
    row("create a sequential znode and delete it", STORED_ZNODES, create_and_delete),
    row("multi", moved(10, 500, "znodes"), multi),
    row("trigger a watch beside idle watches", stored(100, 2000, "watches"), trigger_watch),
    row("close a session with ephemeral znodes", moved(100, 2000, "znodes"), close_session),
    row("mntr", STORED_ZNODES, monitor),
]
