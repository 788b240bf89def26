"""The rows for `Client` and `AsyncClient`. Keys are compared with grpcio on etcd, and recipes with kazoo's."""

from __future__ import annotations

import collections
import itertools
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

import quorate
from harness.cluster import BENCH_DIR, stop_process
from survey_suite import etcd_api, jobs_app, zookeeper_api
from survey_suite.caller import INTERFACES, Caller, with_caller
from survey_suite.etcd_api import BYTES, KEYS, STORED_KEYS, VALUE, data_set, key_range, rpc
from survey_suite.measurement import Counted, Input, Operation, Row, Side, moved, on_server, stored
from survey_suite.payloads import DICT, MODELS, PAYLOADS, Payload
from survey_suite.servers import Server, Servers

NODE = "Quorate etcd"
PICKS = 100

# --- Keys --------------------------------------------------------------------------------------


def get(caller: Caller, count: int) -> Operation:
    key = f"{data_set(caller.server, count)[0]}00007"
    return caller.operation(lambda: caller.wait(caller.client.get(key)), lambda entry: entry.value == VALUE)


def put(caller: Caller, size: int) -> Operation:
    value = b"v" * size
    return caller.operation(
        lambda: caller.wait(caller.client.put("value", value)),
        lambda _: caller.finish(caller.client.get("value")).value == value,
    )


def get_value(caller: Caller, size: int) -> Operation:
    put(caller, size).call()
    return caller.operation(lambda: caller.wait(caller.client.get("value")), lambda entry: len(entry.value) == size)


def put_and_get_json(payload: Payload, caller: Caller, count: int) -> Operation:
    value, value_type = payload.make(count), payload.echo.__annotations__["return"]

    async def call() -> Any:
        await caller.wait(caller.client.put("json", value))
        return (await caller.wait(caller.client.get("json"))).json(value_type)

    return caller.operation(call, lambda result: result == value)


def put_and_get_json_on_etcd(payload: Payload, server: Server, count: int) -> Operation:
    value = payload.make(count)

    def call() -> Any:
        rpc(server, "Put", key=b"json", value=payload.encode(value))
        return payload.decode(rpc(server, "Range", key=b"json").kvs[0].value)

    return Operation(call, lambda result: result == value)


def scan(caller: Caller, count: int) -> Operation:
    prefix, _ = data_set(caller.server, count)
    operation = caller.operation(lambda: caller.take(caller.client.scan(prefix)), lambda found: len(found) == count)
    return operation._replace(before=etcd_api.rewrite_first_key(caller.server, prefix))


def scan_on_etcd(server: Server, count: int) -> Operation:
    read = etcd_api.read_range(server, count)
    return read._replace(
        call=lambda: [(entry.key.decode(), entry.value, entry.mod_revision) for entry in read.call().kvs],
        check=lambda found: len(found) == count,
    )


def transact(caller: Caller, count: int) -> Operation:
    async def call() -> None:
        async with caller.enter(caller.client.transaction()) as transaction:
            for number in range(count):
                transaction.require_missing(f"missing/{number}")
                transaction.put(f"txn/{number:05}", VALUE)

    return caller.operation(call, lambda _: rpc(caller.server, "Range", **key_range("txn/")).count == count)


def replay(caller: Caller, count: int) -> Operation:
    prefix, revision = data_set(caller.server, count)

    async def call() -> list[Any]:
        async with caller.enter(caller.client.watch(prefix, prefix=True, revision=revision)) as watch:
            return await caller.take(watch, count)

    return caller.operation(call, lambda changes: len({change.key for change in changes}) == count)


def put_beside_watches(caller: Caller, count: int) -> Operation:
    for number in range(1, count):
        caller.keep_open(caller.client.watch(f"idle/{number}/", prefix=True))
    watch = caller.keep_open(caller.client.watch("watched/", prefix=True))

    async def call() -> bool:
        revision = await caller.wait(caller.client.put("watched/key", VALUE))
        return bool((await caller.take(watch, 1))[0].revision == revision)

    return caller.operation(call, bool)


def lease(caller: Caller, count: int) -> Operation:
    for _ in range(count):
        caller.keep_open(caller.client.lease(600))

    async def call() -> int:
        async with caller.enter(caller.client.lease(600)) as opened:
            return int(opened.id)

    return caller.operation(call, lambda lease_id: rpc(caller.server, "LeaseTimeToLive", ID=lease_id).TTL == -1)


# --- Recipes -----------------------------------------------------------------------------------


def with_kazoo(build: Callable[[Any, int], Operation]) -> Side:
    return on_server("ZooKeeper", lambda server, size: build(zookeeper_api.client_for(server, size), size))


def hold(make: Callable[[Any, str], Any], caller: Caller, count: int) -> Operation:
    """Acquire and release a lock, or a recipe like it, while the client holds `count` other locks."""
    for number in range(count):
        caller.keep_open(caller.client.lock(f"other{number}", ttl=600))

    async def call() -> bool:
        async with caller.enter(make(caller.client, "held")) as held:
            return bool(held.held)

    return caller.operation(call, bool)


def hold_with_kazoo(make: Callable[[Any, str], Any], client: Any, count: int) -> Operation:
    path = f"/held/{client.client_id[0]}"

    def call() -> bool:
        with (recipe := make(client, path)):
            return bool(recipe.is_acquired)

    return Operation(call, bool)


def join_holders(caller: Caller, count: int) -> Operation:
    semaphore = caller.client.semaphore("pool", limit=count + 1, ttl=600)
    for _ in range(count):
        caller.keep_open(semaphore.permit())
    return hold(lambda *_: semaphore.permit(), caller, 0)


def join_holders_with_kazoo(client: Any, count: int) -> Operation:
    for _ in range(count):
        client.Semaphore("/pool", max_leases=count + 1).acquire()
    return hold_with_kazoo(lambda *_: client.Semaphore("/pool", max_leases=count + 1), client, 0)


def count_up(caller: Caller, count: int) -> Operation:
    data_set(caller.server, count)
    counter = caller.client.counter("counter")
    return caller.operation(lambda: caller.wait(counter.add()), lambda total: total == caller.finish(counter.value()))


def count_up_with_kazoo(client: Any, count: int) -> Operation:
    counter = client.Counter("/counter")
    return Operation(lambda: (counter + 1).post_value, lambda total: total == counter.value)


def hit_limiter(caller: Caller, count: int) -> Operation:
    limiter = caller.client.limiter(f"limiter{random.random()}", limit=1_000_000, per=86_400)
    operation = caller.operation(lambda: caller.wait(limiter.hit()), lambda hit: hit.accepted)
    for _ in range(count):
        operation.call()
    return operation


def pass_barrier(caller: Caller, count: int) -> Operation:
    data_set(caller.server, count)
    barrier = caller.client.barrier("barrier")

    async def call() -> Any:
        await caller.wait(barrier.close())
        await caller.wait(barrier.open())
        return await caller.wait(barrier.wait(30))

    return caller.operation(call, bool)


def pass_barrier_with_kazoo(client: Any, count: int) -> Operation:
    barrier = client.Barrier("/barrier")
    return Operation(lambda: (barrier.create(), barrier.remove(), barrier.wait(30)), lambda results: results[-1])


def _settings(count: int) -> dict[str, int]:
    return {f"setting{number}": number for number in range(count)}


def _config(caller: Caller, count: int) -> Any:
    config = caller.finish(caller.client.config("shop"))
    for batch in itertools.batched(_settings(count).items(), 100, strict=False):
        caller.finish(config.update(dict(batch)))
    return config


def read_config(caller: Caller, count: int) -> Operation:
    config = _config(caller, count)
    return Operation(lambda: config["setting7"], lambda value: value == 7)


def read_chain_map(servers: Servers, count: int) -> Operation:
    config = collections.ChainMap(_settings(count), {})
    return Operation(lambda: config["setting7"], lambda value: value == 7)


def update_config(caller: Caller, count: int) -> Operation:
    config, numbers = _config(caller, count), itertools.count()

    async def call() -> bool:
        await caller.wait(config.update(setting0=(number := next(numbers))))
        return bool(config["setting0"] == number)

    return caller.operation(call, bool)


def _service(caller: Caller, count: int) -> Any:
    for number in range(count):
        caller.keep_open(caller.client.register("api", address=f"host{number}:80", ttl=600))
    return caller.client.service("api")


def list_instances(caller: Caller, count: int) -> Operation:
    service = _service(caller, count)
    operation = caller.operation(lambda: caller.wait(service.instances()), lambda instances: len(instances) == count)
    return operation._replace(before=etcd_api.put(caller.server, 100).call)


def pick_instances(caller: Caller, count: int) -> Operation:
    service = caller.keep_open(_service(caller, count))

    async def call() -> list[Any]:
        return [await caller.wait(service.pick()) for _ in range(PICKS)]

    return caller.operation(call, lambda picked: len({instance.address for instance in picked}) > 1)


def pick_from_list(servers: Servers, count: int) -> Operation:
    addresses = [f"host{number}:80" for number in range(count)]
    return Operation(lambda: [random.choice(addresses) for _ in range(PICKS)], lambda picked: len(set(picked)) > 1)


# --- Queues and jobs ---------------------------------------------------------------------------


@cache
def backlog(server: Server, count: int) -> str:
    """Return the name of a queue with `count` waiting jobs."""
    with quorate.Client(server.endpoint, timeout=60) as client:
        client.queue(f"backlog{count}").put_many(["v" * 100] * count)
    return f"backlog{count}"


async def _pass_job(caller: Caller, queue: Any, value: str) -> Any:
    await caller.wait(queue.put(value))
    async with caller.enter(await caller.wait(queue.get(30))) as job:
        return job.value


def pass_job(caller: Caller, size: int) -> Operation:
    queue, value = caller.client.queue("empty"), "v" * size
    return caller.operation(lambda: _pass_job(caller, queue, value), lambda result: result == value)


def pass_job_through_backlog(caller: Caller, count: int) -> Operation:
    queue = caller.client.queue(backlog(caller.server, count))
    return caller.operation(lambda: _pass_job(caller, queue, "v" * 100), lambda result: result == "v" * 100)


def pass_job_with_kazoo(client: Any, size: int) -> Operation:
    queue, value = client.LockingQueue("/empty"), b"v" * size
    return Operation(lambda: (queue.put(value), queue.get(30), queue.consume()), lambda results: results[1] == value)


def put_jobs(caller: Caller, count: int) -> Operation:
    queue = caller.client.queue("filled")
    return caller.operation(lambda: caller.wait(queue.put_many(["v" * 100] * count)), lambda ids: len(ids) == count)


def put_jobs_with_kazoo(client: Any, count: int) -> Operation:
    queue = client.LockingQueue(f"/filled{client.client_id[0]}")
    return Operation(lambda: queue.put_all([VALUE] * count), lambda _: len(queue) % count == 0 < len(queue))


def count_jobs(caller: Caller, count: int) -> Operation:
    queue = caller.client.queue(backlog(caller.server, count))
    operation = caller.operation(lambda: caller.wait(queue.counts()), lambda counts: counts.waiting == count)
    return operation._replace(before=etcd_api.put(caller.server, 100).call)


@cache
def _worker(server: Server) -> Server:
    command = [sys.executable, "-m", "quorate", "worker", jobs_app.__name__, f"--url={server.endpoint}"]
    process = subprocess.Popen([*command, "--queue=functions", "--log-level=error"], cwd=BENCH_DIR)
    server.resources.callback(stop_process, process)
    return Server("worker", "", process.pid, server.resources, server.row_resources)


def run_job(payload: Payload, is_async: bool, servers: Servers, count: int) -> Operation:
    caller, value = Caller(servers[NODE], is_async), payload.make(count)
    queue = caller.client.queue("functions")

    async def call() -> Any:
        return await caller.wait((await caller.wait(queue.submit(payload.echo, value))).result(60))

    operation = caller.operation(call, lambda result: result == value)
    return operation._replace(servers=[caller.server, _worker(caller.server)])


def run_job_with_kazoo(payload: Payload, client: Any, count: int) -> Operation:
    queue, value = client.LockingQueue("/empty"), payload.make(count)

    def pass_through(sent: Any) -> Any:
        queue.put(payload.encode(sent))
        received = payload.decode(queue.get(30))
        queue.consume()
        return received

    return Operation(lambda: pass_through(pass_through(value)), lambda result: result == value)


# --- The table ---------------------------------------------------------------------------------

LOCK_RECIPES: dict[str, tuple[Callable[[Any, str], Any], Callable[[Any, str], Any]]] = {
    "lock": (lambda client, name: client.lock(name), lambda client, path: client.Lock(path)),
    "read lock": (lambda client, name: client.rwlock(name).read(), lambda client, path: client.ReadLock(path)),
    "election": (lambda client, name: client.election(name), lambda client, path: client.Election(path).lock),
}
"""For each recipe, the functions that create Quorate's and kazoo's."""
ITEMS, WAITING_JOBS = moved(100, 2000, "items"), stored(1000, 20_000, "jobs")


def _rows(kind: str, is_async: bool) -> Iterator[Row]:
    def row(feature: str, input: Input, build: Any, reference: tuple[str, Side], **options: Any) -> Row:
        return Row(f"{kind} client", feature, input, with_caller(NODE, is_async, build), *reference, **options)

    def etcd(build: Callable[[Server, int], Operation]) -> tuple[str, Side]:
        return "grpcio, etcd", on_server("etcd", build)

    def kazoo(build: Callable[[Any, int], Operation]) -> tuple[str, Side]:
        return "kazoo, ZooKeeper", with_kazoo(build)

    yield row("get", STORED_KEYS, get, etcd(etcd_api.get))
    yield row("get a value", BYTES, get_value, etcd(etcd_api.get_value))
    yield row("put", BYTES, put, etcd(etcd_api.put))
    for payload in DICT, MODELS:  # A key's value cannot be a dataclass.
        reference = etcd(partial(put_and_get_json_on_etcd, payload))
        yield row(f"put and get JSON, {payload.name}", ITEMS, partial(put_and_get_json, payload), reference)
    yield row("scan", KEYS, scan, etcd(scan_on_etcd))
    yield row("transaction", moved(10, 120, "keys"), transact, etcd(etcd_api.transact))
    yield row("watch from an old revision", KEYS, replay, etcd(etcd_api.replay))
    if not is_async:
        floor = "asyncio client", with_caller(NODE, True, replay)
        yield row("events that have arrived", KEYS, replay, floor, counted=Counted.CLIENT)
    idle_watches = etcd(partial(etcd_api.put_with_watches, do_all_match=False))
    yield row("put beside idle watches", stored(20, 400, "watches"), put_beside_watches, idle_watches)
    yield row("lease", stored(10, 200, "leases"), lease, etcd(etcd_api.grant_and_revoke))
    for name, (ours, theirs) in LOCK_RECIPES.items():
        yield row(name, stored(10, 200, "other locks"), partial(hold, ours), kazoo(partial(hold_with_kazoo, theirs)))
    yield row("semaphore", stored(10, 200, "holders"), join_holders, kazoo(join_holders_with_kazoo))
    yield row("counter", STORED_KEYS, count_up, kazoo(count_up_with_kazoo))
    yield row("rate limiter", stored(20, 400, "hits"), hit_limiter, kazoo(count_up_with_kazoo))
    yield row("barrier", STORED_KEYS, pass_barrier, kazoo(pass_barrier_with_kazoo))
    settings = stored(20, 2000, "settings")
    yield row("read a setting", settings, read_config, ("ChainMap", read_chain_map), counted=Counted.CLIENT)
    one_watch = etcd(lambda server, _: etcd_api.put_with_watches(server, 1, do_all_match=True))
    yield row("update a setting", settings, update_config, one_watch)
    yield row("list instances", moved(10, 200, "instances"), list_instances, etcd(scan_on_etcd))
    choice, instances = ("random.choice", pick_from_list), stored(10, 200, "instances")
    yield row(f"pick {PICKS} instances", instances, pick_instances, choice, counted=Counted.CLIENT)
    yield row("put, get and finish a job", moved(1000, 200_000, "bytes"), pass_job, kazoo(pass_job_with_kazoo))
    empty_queue = kazoo(lambda client, _: pass_job_with_kazoo(client, 100))
    yield row("put, get and finish a job in a backlog", WAITING_JOBS, pass_job_through_backlog, empty_queue)
    yield row("put many jobs", moved(10, 200, "jobs"), put_jobs, kazoo(put_jobs_with_kazoo))
    count_keys = etcd(partial(etcd_api.read_range, returned=0, count_only=True))
    yield row("count jobs", WAITING_JOBS, count_jobs, count_keys)
    for payload in PAYLOADS:
        sides = partial(run_job, payload, is_async), *kazoo(partial(run_job_with_kazoo, payload))
        yield Row(f"{kind} client", f"function job and its result, {payload.name}", ITEMS, *sides)


ROWS = [row for kind, is_async in INTERFACES.items() for row in _rows(kind, is_async)]
