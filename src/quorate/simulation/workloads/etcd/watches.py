"""Workload activities that create etcd watches, and the watch that records every event for the checker."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.etcd.records import ALL_KEYS
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, PutRequest, RangeRequest, WatchCreateRequest
from quorate.simulation.workloads.etcd.client import SharedState, WorkloadClient, prefix_end
from quorate.simulation.workloads.etcd.recorder import RecordedClient, RecordedWatch
from quorate.simulation.workloads.etcd.values import PREFIXES

MAX_WATCHES_PER_CLIENT: Final = 5
CATCH_UP_TIMEOUT_S: Final = 20.0
"""The time within which a watch must catch up in a healthy cluster."""
MAX_FUTURE_REVISION_OFFSET: Final = 1_000
FAN_OUT_KEY: Final = b"fan-out"
FAN_OUT_WATCHES: Final = 30
"""Enough watches that the server needs several steps to send one change to all of them, given the budgets in
`observed_store.OPTIONS`.
"""


async def use_watch(client: WorkloadClient) -> None:
    """Create a watch with random options, or cancel one if the client is at its limit."""
    random = client.random
    client.watches = [watch for watch in client.watches if not watch.has_ended]
    if len(client.watches) >= MAX_WATCHES_PER_CLIENT:
        random.choice(client.watches).cancel()
        return
    request = WatchCreateRequest(prev_kv=random.random() < 0.5, progress_notify=random.random() < 0.3)
    roll = random.random()
    if roll < 0.4:
        request.key = random.choice((client.random_register(), client.random_key(), client.random_leased_key()))
    elif roll < 0.9:
        request.key = random.choice(PREFIXES)
        request.range_end = prefix_end(request.key)
    else:
        request.key = request.range_end = ALL_KEYS
    if random.random() < 0.3:
        request.filters.append(random.choice((WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE)))
    roll = random.random()
    if roll < 0.35:
        request.start_revision = client.random_past_revision()
    elif roll < 0.42:
        request.start_revision = max(1, client.shared.compacted_revision - random.randrange(0, 10))
    elif roll < 0.45:
        request.start_revision = client.shared.recorded_revision + random.randrange(1, MAX_FUTURE_REVISION_OFFSET)
    request.fragment = random.random() < 0.2
    client.watches.append(client.etcd.watch(request))


async def compact_during_fan_out(client: WorkloadClient) -> None:
    """Replay one change to many watches, and compact it while the server is still sending it."""
    shared = client.shared
    first = await client.etcd.call(PutRequest(key=FAN_OUT_KEY, value=client.new_value()))
    second = await client.etcd.call(PutRequest(key=FAN_OUT_KEY, value=client.new_value()))
    await asyncio.sleep(0.1)
    # The checker needs every revision, so only revisions that a history watcher has recorded may be compacted.
    if not 0 < first.revision < second.revision <= shared.recorded_revision:
        return
    watches = [
        client.etcd.watch(WatchCreateRequest(key=FAN_OUT_KEY, start_revision=first.revision))
        for _ in range(FAN_OUT_WATCHES)
    ]
    await asyncio.sleep(client.random.uniform(0.0, 0.02))
    shared.compacted_revision = max(shared.compacted_revision, second.revision)
    await client.etcd.call(CompactionRequest(revision=second.revision))
    await asyncio.sleep(0.1)
    for watch in watches:
        if not watch.has_ended:
            watch.cancel()
    shared.recorder.coverage["compactions during a fan-out"] += 1


async def request_progress(client: WorkloadClient) -> None:
    """Request a progress notification, or create a watch if the client has none."""
    if client.watches:
        client.etcd.raw.request_progress()
    else:
        await use_watch(client)


async def check_watches_catch_up(client: WorkloadClient) -> None:
    """Check, at the end of a run, that each of the client's watches catches up with the current revision."""
    client.watches = [watch for watch in client.watches if not watch.has_ended]
    if not client.watches:
        return
    read = await client.etcd.call(RangeRequest(key=ALL_KEYS))
    for watch in client.watches:
        if read.revision and not watch.record.cancelled and watch.record.request.start_revision <= read.revision:
            await wait_for_revision(client.shared, client.etcd, watch, read.revision)


async def wait_for_revision(shared: SharedState, etcd: RecordedClient, watch: RecordedWatch, revision: int) -> None:
    """Wait until `watch` has delivered all events up to `revision`, and report a violation on timeout."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + CATCH_UP_TIMEOUT_S
    while watch.next_revision <= revision and not watch.has_ended:
        if loop.time() > deadline_s:
            text = f"did not catch up to revision {revision} within {CATCH_UP_TIMEOUT_S:.0f} s"
            subject = f"watch of {watch.record.request.key!r}, created at {watch.record.requested_at:.6f} s,"
            shared.recorder.report_violation("watches", f"{subject} {text}", etcd.name)
            return
        etcd.raw.request_progress()
        await watch.wait(1.0)


async def record_all_events(shared: SharedState, etcd: RecordedClient) -> None:
    """Watch the whole keyspace and advance `recorded_revision` until the client is closed."""
    start_revision = shared.recorded_revision + 1
    while True:
        watch = etcd.watch(
            WatchCreateRequest(key=ALL_KEYS, range_end=ALL_KEYS, start_revision=start_revision, prev_kv=True)
        )
        while not watch.has_ended:
            await watch.wait(60.0)
            shared.recorded_revision = max(shared.recorded_revision, watch.next_revision - 1)
        if not watch.compact_revision:
            return
        # Another history watcher is ahead, and a client has compacted revisions that this one had not received yet.
        start_revision = shared.recorded_revision + 1
