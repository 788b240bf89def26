"""A program that uses every client by host name while it exits, and prints the name of each completed step.

Its arguments are a mode, and the addresses for etcd, objects and ZooKeeper. The modes are:

- `plain`: one pair of clients connects in the main thread, and has to reconnect in each later step.
- `late`: the clients are first imported in an exit handler.
- `fork`: like `plain`, but the later steps run in a forked child.
- `gevent`: like `plain`, but monkey-patched.
"""

from __future__ import annotations

import sys

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import atexit
import os
import random
import socket
import threading
from contextlib import suppress
from typing import Any

import quorate

MODE, ETCD, OBJECTS, ZOOKEEPER = sys.argv[1:]
connections: list[socket.socket] = []
kept: list[Any] = []


def record_connection(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "socket.connect" and any(a.endswith(f":{arguments[1][1]}") for a in (ETCD, OBJECTS, ZOOKEEPER)):
        connections.append(arguments[0])


def drop_connections() -> None:
    for _ in range(len(connections)):
        with suppress(OSError):
            connections.pop(0).shutdown(socket.SHUT_RDWR)


async def use_async_clients() -> None:
    from quorate.client.zookeeper.client import ZooKeeperClient
    from quorate.client.zookeeper.errors import ConnectionLoss
    from tests.support.client.visits import Visits

    async with (
        quorate.AsyncClient(ETCD) as client,
        quorate.AsyncObjects(OBJECTS) as objects,
        ZooKeeperClient([ZOOKEEPER], random.Random()) as zookeeper,
    ):
        await client.get("key")
        await objects.call(Visits.add, "a")
        drop_connections()
        await client.get("key")
        await objects.call(Visits.add, "a")
        with suppress(ConnectionLoss):
            await zookeeper.exists("/")
        await zookeeper.exists("/")


def use_clients(step: str) -> None:
    from tests.support.client.visits import Visits

    asyncio.run(use_async_clients())
    kept.append((quorate.Client(ETCD), quorate.Objects(OBJECTS)))
    for client, objects in kept:
        client.get("key")
        objects.call(Visits.add, "a")
    client.lock(step, ttl=600).acquire()
    print(step, flush=True)


def outlive_main_thread() -> None:
    threading.main_thread().join()
    use_clients("thread")


def main() -> None:
    sys.addaudithook(record_connection)
    atexit.register(use_clients, "exit")  # This precedes the first client, so it runs after any handler of Quorate's.
    if MODE == "late":
        return
    use_clients("main")
    if MODE == "fork":
        if os.fork():
            atexit.unregister(use_clients)
            sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
        connections.clear()
    threading.Thread(target=outlive_main_thread).start()


main()
