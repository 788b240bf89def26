"""Tests that a node rejects data that has valid checksums but does not decode, and leaves its directory untouched."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec
import pytest

from quorate.common.runtime.format_version import NEWEST
from quorate.consensus.api.membership import CONFIG_PREFIX
from quorate.consensus.api.records import CompactedThrough, Entry, Record, SaveEntry, SaveState
from quorate.node.config.config import load_config
from quorate.node.main import EXIT_BAD_CONFIG, run_until_stopped
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.services import registry
from quorate.storage.datadir.atomic_rename import encode_with_checksum, replace_file
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, Identity
from quorate.storage.disk.api import Disk
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.log import WriteAheadLog
from tests.formats.service_samples import SERVICES
from tests.support.node.data_dirs import CLUSTER_ID, INCARNATIONS, payload, read_files

GROUPS = {"cluster": 0, **{name: spec.group_id for name, spec in registry.SERVICES.items()}}
HEADER = msgspec.msgpack.encode(SnapshotHeader(0, b""))
SETTINGS = """
cluster = "lab"
node = 1
data = "data"
services = ["zookeeper", "etcd", "objects", "consul"]
[members]
0 = "127.0.0.1:3181"
1 = "127.0.0.1:3182"
2 = "127.0.0.1:3183"
[objects]
code = "shop.py"
"""
Writer = Callable[[Disk, pytest.MonkeyPatch], None]


def append(service: str, record: Record, disk: Disk, patch: pytest.MonkeyPatch) -> None:
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    log.append(GROUPS[service], [record])
    log.close()


def entry(service: str, content: bytes) -> Writer:
    return partial(append, service, SaveEntry(Entry(1, 1, content)))


def snapshot(service: str, *chunks: bytes) -> Writer:
    async def write(disk: Disk) -> None:
        writer = SnapshotStore(disk).create(GROUPS[service], 5, 1, service)
        for chunk in chunks:
            await writer.write(chunk)
        await writer.finish()

    def write_and_compact(disk: Disk, patch: pytest.MonkeyPatch) -> None:
        asyncio.run(write(disk))
        append(service, CompactedThrough(5, 1), disk, patch)

    return write_and_compact


def with_constant(name: str, write: Writer) -> Writer:
    """Wrap `write` to imitate a release that uses a different number for the given record or frame type."""

    def patched(disk: Disk, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(f"quorate.storage.{name}", 77)
        write(disk, patch)

    return patched


def truncated_header(service: str) -> bytes:
    """Return the first chunk of a snapshot with its version intact and its last fields missing."""
    header = next(iter(SERVICES[service].create_store().snapshot()))
    return msgspec.msgpack.encode(msgspec.msgpack.decode(header)[:3])


def identity_with_other_fields(disk: Disk, patch: pytest.MonkeyPatch) -> None:
    content = msgspec.defstruct("Content", [("format", int), ("cluster_name", str)])(NEWEST, "lab")
    replace_file(disk, IDENTITY_FILE_NAME, encode_with_checksum(content, "identity"))


def identity_with_other_protocol(disk: Disk, patch: pytest.MonkeyPatch) -> None:
    Identity.create(disk, "lab", 1, INCARNATIONS[1], "viewstamped", cluster_id=CLUSTER_ID)


CASES: dict[str, Writer] = {
    **{f"{service} snapshot": snapshot(service, HEADER, truncated_header(service)) for service in GROUPS},
    **{f"{service} command": entry(service, payload(b"\x7f" * 30)) for service in GROUPS},
    "etcd lease command": entry("etcd", payload(b"g123")),
    "etcd auth command": entry("etcd", payload(b"u?")),
    "snapshot header": snapshot("etcd", b"\x90"),
    "snapshot frame": with_constant("snapshots._SLICE_FRAME", snapshot("etcd", HEADER)),
    "WAL record": with_constant("wal.format._ENTRY_RECORD", entry("etcd", b"")),
    "WAL block": with_constant("wal.log.RECORDS_BLOCK", entry("etcd", b"")),
    "log entry": entry("etcd", b"\x90"),
    "configuration": entry("zookeeper", CONFIG_PREFIX + b"\x90"),
    "hard state": partial(append, "etcd", SaveState(b"\x01" + bytes(30))),
    "identity fields": identity_with_other_fields,
    "identity protocol": identity_with_other_protocol,
}


@pytest.mark.parametrize("case", CASES)
def test_node_fails_to_start_and_changes_nothing(case: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "node.toml").write_text(SETTINGS)
    (tmp_path / "shop.py").touch()
    config = load_config(tmp_path / "node.toml", {})
    with closing(PosixDisk(config.data)) as disk:
        Identity.create(disk, "lab", 1, INCARNATIONS[1], "raft", cluster_id=CLUSTER_ID, founders=INCARNATIONS)
        with pytest.MonkeyPatch.context() as patch:
            append("cluster", CompactedThrough(0, 0), disk, patch)
            CASES[case](disk, patch)
        before = read_files(config.data)
        stopping = asyncio.Event()
        stopping.set()
        assert asyncio.run(run_until_stopped(config, disk, stopping)) == EXIT_BAD_CONFIG
    assert "has valid checksums, but" in caplog.text
    assert read_files(config.data) == before
