"""Writes eventually consistent objects directly to data directories, with the node's own table and storage code."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path

from quorate.consensus.api.records import CompactedThrough
from quorate.crdt.context import interval
from quorate.crdt.entries import Tally
from quorate.node.sharding.local_log import LOCAL_SERVICE, local_group_of
from quorate.objects.protocol.eventual import encode_entries
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.objects.eventual.records import LoadRows, Update
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.store.commands import object_key
from quorate.services.registry import SERVICES
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.log import WriteAheadLog

REPLICA_ID = "loader"


def preload_counters(directories: Sequence[Path], type_name: str, field: str, keys: Sequence[str]) -> None:
    """Give each stopped node the same objects, whose counter `field` is 1. The nodes must have no such objects yet."""
    table = ObjectTable()
    for dot, key in enumerate(keys, 1):
        state = encode_entries({(REPLICA_ID, dot): Tally((field,), added=1)})
        table.apply(LoadRows([(object_key(ObjectName(type_name, key)), state)], {}, []))
    table.apply(Update((), (SlotContext(0, SLOT_COUNT, interval(REPLICA_ID, 0, len(keys))),)))
    records = [*table.snapshot()]
    for directory in directories:
        asyncio.run(_write_local_snapshot(directory, records))


async def _write_local_snapshot(directory: Path, records: Sequence[bytes]) -> None:
    group = local_group_of(SERVICES["objects"].group_id)
    with contextlib.closing(PosixDisk(directory)) as disk, contextlib.closing(WriteAheadLog.open(disk)[0]) as wal:
        assert not wal.has_group(group), f"{directory} already has eventually consistent objects"
        writer = SnapshotStore(disk).create(group, 1, 0, LOCAL_SERVICE)
        for record in records:
            await writer.write(record)
        await writer.finish()
        wal.append(group, [CompactedThrough(1, 0)])
        wal.commit()
