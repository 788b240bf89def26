"""The load of bench/client.py: one client library, one operation, some callers; prints a line of JSON.

It runs in the environment of its library, so it imports nothing else but the standard library.  Callers are threads
where the library blocks, and tasks where it is asynchronous.  Each caller has a key and a lock of its own.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import threading
import time
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any, TypeAlias

Call: TypeAlias = Callable[[str], Any]
"""Of the name of a key or lock.  Asynchronous libraries return what has to be awaited."""

VALUE = b"x" * 100
LOCK_TTL_S = 10


def quorate_blocking(address: str) -> dict[str, Call]:
    import quorate

    client = quorate.Client(address)

    def lock(name: str) -> None:
        with client.lock(name, ttl=LOCK_TTL_S):
            pass

    return {"put": lambda name: client.put(name, VALUE), "get": client.get, "lock": lock}


def quorate_async(address: str) -> dict[str, Call]:
    import quorate

    client = quorate.AsyncClient(address)

    async def lock(name: str) -> None:
        async with client.lock(name, ttl=LOCK_TTL_S):
            pass

    return {"put": lambda name: client.put(name, VALUE), "get": client.get, "lock": lock}


def python_etcd3(address: str) -> dict[str, Call]:
    import etcd3

    host, port = address.split(",")[0].split(":")
    client = etcd3.client(host=host, port=int(port))

    def lock(name: str) -> None:
        with client.lock(name, ttl=LOCK_TTL_S):
            pass

    return {"put": lambda name: client.put(name, VALUE), "get": client.get, "lock": lock}


def aetcd(address: str) -> dict[str, Call]:
    import aetcd

    host, port = address.split(",")[0].split(":")
    client = aetcd.Client(host=host, port=int(port))

    async def lock(name: str) -> None:
        async with client.lock(name.encode(), ttl=LOCK_TTL_S):
            pass

    return {
        "put": lambda name: client.put(name.encode(), VALUE),
        "get": lambda name: client.get(name.encode()),
        "lock": lock,
    }


def kazoo(address: str) -> dict[str, Call]:
    from kazoo.client import KazooClient

    client = KazooClient(hosts=address)
    client.start()

    def put(name: str) -> None:
        client.set(f"/{name}", VALUE)

    def get(name: str) -> Any:
        return client.get(f"/{name}")

    def lock(name: str) -> None:
        with client.Lock(f"/lock-{name}"):
            pass

    def prepare(name: str) -> None:
        client.ensure_path(f"/{name}")

    return {"put": put, "get": get, "lock": lock, "prepare": prepare}


def redis_py(address: str) -> dict[str, Call]:
    import redis

    host, port = address.split(":")
    client = redis.Redis(host=host, port=int(port))

    def lock(name: str) -> None:
        with client.lock(f"lock-{name}", timeout=LOCK_TTL_S):
            pass

    return {"put": lambda name: client.set(name, VALUE), "get": client.get, "lock": lock}


LIBRARIES = {
    "quorate": quorate_blocking,
    "quorate-async": quorate_async,
    "python-etcd3": python_etcd3,
    "aetcd": aetcd,
    "kazoo": kazoo,
    "redis-py": redis_py,
}


def run_threads(call: Call, names: Sequence[str], seconds: float) -> list[float]:
    """Seconds that each call took, of those that ended in time."""
    taken: list[list[float]] = [[] for _ in names]
    until = time.perf_counter() + seconds
    failures: list[Exception] = []

    def work(name: str, own: list[float]) -> None:
        try:
            before = time.perf_counter()
            while before < until:
                call(name)
                now = time.perf_counter()
                own.append(now - before)
                before = now
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=pair) for pair in zip(names, taken, strict=True)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]
    return [each for own in taken for each in own]


async def run_tasks(call: Call, names: Sequence[str], seconds: float) -> list[float]:
    taken: list[float] = []
    until = time.perf_counter() + seconds

    async def work(name: str) -> None:
        before = time.perf_counter()
        while before < until:
            await call(name)
            now = time.perf_counter()
            taken.append(now - before)
            before = now

    await asyncio.gather(*map(work, names))
    return taken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("library", choices=LIBRARIES)
    parser.add_argument("address")
    parser.add_argument("operation", choices=["put", "get", "lock"])
    parser.add_argument("--callers", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=3.0)
    arguments = parser.parse_args()
    names = [f"bench-{caller}" for caller in range(arguments.callers)]
    warm_up_s = min(1.0, arguments.seconds / 3)
    if arguments.library in ("quorate-async", "aetcd"):

        async def run() -> list[float]:
            calls = LIBRARIES[arguments.library](arguments.address)
            await run_tasks(calls["put"], names, 0.01)
            await run_tasks(calls[arguments.operation], names, warm_up_s)
            return await run_tasks(calls[arguments.operation], names, arguments.seconds)

        taken = asyncio.run(run())
    else:
        calls = LIBRARIES[arguments.library](arguments.address)
        for name in names:
            calls.get("prepare", calls["put"])(name)
        run_threads(calls[arguments.operation], names, warm_up_s)
        taken = run_threads(calls[arguments.operation], names, arguments.seconds)
    load = {"calls_per_second": len(taken) / arguments.seconds, "median_us": median(taken) * 1e6}
    print(json.dumps(load), flush=True)
    os._exit(0)  # some libraries leave threads that would be waited for


if __name__ == "__main__":
    main()
