"""Measures one operation of one client library for bench/client.py, and prints the result as a line of JSON.

It runs in the virtual environment of that library, so it imports only the library and the standard library. Callers are
threads for blocking libraries and tasks for asynchronous ones. Each caller has its own key and lock.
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
"""Performs one operation on the named key or lock. Asynchronous libraries return an awaitable."""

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
        # aetcd uses the lock's name as its key, and would wait for the deletion of a value that a put has left there.
        "prepare lock": lambda name: client.delete(name.encode()),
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
    """Run `call` repeatedly in one thread per name for `seconds`, and return the latency of every call."""
    latencies_s: list[list[float]] = [[] for _ in names]
    deadline_s = time.perf_counter() + seconds
    failures: list[Exception] = []

    def run_caller(name: str, caller_latencies_s: list[float]) -> None:
        try:
            started_s = time.perf_counter()
            while started_s < deadline_s:
                call(name)
                now = time.perf_counter()
                caller_latencies_s.append(now - started_s)
                started_s = now
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=run_caller, args=pair) for pair in zip(names, latencies_s, strict=True)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]
    return [latency_s for caller_latencies_s in latencies_s for latency_s in caller_latencies_s]


async def run_tasks(call: Call, names: Sequence[str], seconds: float) -> list[float]:
    latencies_s: list[float] = []
    deadline_s = time.perf_counter() + seconds

    async def run_caller(name: str) -> None:
        started_s = time.perf_counter()
        while started_s < deadline_s:
            await call(name)
            now = time.perf_counter()
            latencies_s.append(now - started_s)
            started_s = now

    await asyncio.gather(*map(run_caller, names))
    return latencies_s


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
            if prepare := calls.get(f"prepare {arguments.operation}"):
                await asyncio.gather(*map(prepare, names))
            await run_tasks(calls[arguments.operation], names, warm_up_s)
            return await run_tasks(calls[arguments.operation], names, arguments.seconds)

        latencies_s = asyncio.run(run())
    else:
        calls = LIBRARIES[arguments.library](arguments.address)
        for name in names:
            calls.get("prepare", calls["put"])(name)
        run_threads(calls[arguments.operation], names, warm_up_s)
        latencies_s = run_threads(calls[arguments.operation], names, arguments.seconds)
    result = {"calls_per_second": len(latencies_s) / arguments.seconds, "median_us": median(latencies_s) * 1e6}
    print(json.dumps(result), flush=True)
    os._exit(0)  # Some libraries leave threads that would block a normal exit.


if __name__ == "__main__":
    main()
