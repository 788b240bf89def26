"""Builds the `ShardedService` definition through which a node hosts the objects service."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from quorate.objects.protocol.slot_contexts import SlotContexts
from quorate.objects.protocol.worker_api import Worker
from quorate.objects.supervision.supervisor import WorkerOptions
from quorate.services.api import FrontendConfig
from quorate.services.common.shard_map import ShardId, ShardMap
from quorate.services.common.table import ROW_OVERHEAD_BYTES
from quorate.services.config import ServiceContext
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.eventual.records import LoadRows, Update, decode_record, encode_record
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.router import Listener, ObjectsRouter
from quorate.services.objects.store.commands import object_slot
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.workers.code_check import find_code_problem
from quorate.services.objects.workers.pool import WorkerPair
from quorate.services.sharded import RouterHost, ShardedService


def create_service(config: ObjectsConfig, context: ServiceContext) -> ShardedService:
    """Return the objects service for one node, which serves HTTP and runs the user's code in worker processes."""
    assert config.code is not None, "the node checks `missing_settings` first"
    code, time_limit_s = config.code, config.call_timeout_ms / 1000

    def create_worker() -> WorkerPair:
        # The options cache the code. A service that is enabled again must run the file that was just checked.
        return WorkerPair(WorkerOptions(code, time_limit_s, config.max_memory_bytes, context.log, context.node))

    service = make_service(create_worker, partial(HttpListener, authenticate=context.authenticate), config)
    return replace(service, find_problem=partial(find_code_problem, code))


def create_store(shard: int = 0) -> ObjectsStore:
    return ObjectsStore(shard=shard)


def create_local_state() -> ObjectTable:
    return ObjectTable()


def split_local_record(data: bytes, shard_map: ShardMap) -> Iterator[tuple[ShardId, bytes, int]]:
    """Implement `ServiceSpec.split_local_record`."""
    record = decode_record(data)
    if isinstance(record, Update) and not record.objects:
        contexts = SlotContexts(record.contexts)
        for slots in shard_map.ranges:
            if ranges := tuple(part for part in contexts.ranges(slots.start, slots.end) if part.context.bounds):
                yield slots.shard, encode_record(Update((), ranges)), 0
        return
    assert isinstance(record, LoadRows), "a backup holds only contexts and rows"
    rows_by_shard: dict[ShardId, dict[bytes, bytes]] = {}
    for key, state in record.rows:
        rows_by_shard.setdefault(shard_map.owner(object_slot(key)), {})[key] = state
    for shard, rows in rows_by_shard.items():
        extra, early = (
            {key: each[key] for key in each if key in rows} for each in (record.extra_contexts, record.early_removals)
        )
        part = encode_record(LoadRows([*rows.items()], extra, [key for key in record.reset_keys if key in rows], early))
        yield shard, part, len(part) + ROW_OVERHEAD_BYTES * len(rows)


def make_service(
    create_worker: Callable[[], Worker],
    create_listener: Callable[[ObjectsRouter, FrontendConfig], Listener],
    settings: ObjectsConfig | None = None,
) -> ShardedService:
    """Return the objects service with the given kind of worker and listener.

    Args:
        create_worker: Creates the worker that runs user code.
        create_listener: Creates the listener that accepts client requests.
        settings: The `[objects]` section. `None` uses the defaults.
    """

    def create_router(host: RouterHost, config: FrontendConfig) -> ObjectsRouter:
        return ObjectsRouter(host, config, create_worker(), create_listener, settings or ObjectsConfig())

    return ShardedService("objects", ObjectsStore, create_router)
