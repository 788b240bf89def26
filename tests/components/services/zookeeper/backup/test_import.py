"""Tests for importing a ZooKeeper data directory, with files that a real server wrote and damaged copies of them."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import random
import shutil
import struct
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from zlib import adler32

import cramjam
import msgspec
import pytest
from click.testing import CliRunner, Result

from quorate.cli.common.errors import CliError
from quorate.cli.main import main
from quorate.cli.ops.migration.zookeeper_data_dir import LoadedDataDir, load_zookeeper_dir
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    AclEntry,
    Create,
    Op,
    PathAndWatch,
    SetACL,
    read_stat,
)
from quorate.services.zookeeper.backup.log_file import read_records
from quorate.services.zookeeper.backup.snapshot_file import load_snapshot
from quorate.services.zookeeper.server.container_reaper import ContainerReaper
from tests.support.fixtures.process_cluster import MakeCluster, make_cluster
from tests.support.marks import soak
from tests.support.zookeeper.migration import SAMPLE_DIR, SAMPLES_3_9, TTL_MS, read_tree, tree_of
from tests.support.zookeeper.raw_client import RawClient

__all__ = ["make_cluster"]

EXPECTED = json.loads((SAMPLE_DIR / "expected.json").read_text())
TREE = {path: tuple(replies) for path, replies in EXPECTED["tree"].items()}
PADDING = bytes(4096)
TXN_HEADER = struct.Struct(">qiqqi")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return shutil.copytree(SAMPLE_DIR / "version-2", tmp_path / "zookeeper" / "version-2")


def files(directory: Path, kind: str) -> list[Path]:
    return sorted(directory.glob(f"{kind}.*"), key=lambda file: int(file.name.split(".")[1], 16))


def records(log: Path) -> list[tuple[int, bytes]]:
    return list(read_records(log.name, log.read_bytes(), lambda end: None))


def load(directory: Path, log_dir: Path | None = None) -> LoadedDataDir:
    return load_zookeeper_dir(directory, log_dir, skip_hash_check=False)


def restore(directory: Path, data: Path, *options: str, peer: str = "127.0.0.1:1") -> Result:
    arguments = ["snapshot", "restore", str(directory), "--data", str(data), "--node", "0", "--peer", peer, *options]
    return CliRunner().invoke(main, arguments)


def flip(file: Path, offset: int, mask: int = 1) -> Path:
    content = bytearray(file.read_bytes())
    content[offset] ^= mask
    file.write_bytes(content)
    return file


def append(directory: Path, op: int, body: bytes, session: int = 1) -> Path:
    """Add a transaction to the newest log."""
    log = files(directory, "log")[-1]
    offset, last = records(log)[-1]
    transaction = TXN_HEADER.pack(session, 0, TXN_HEADER.unpack_from(last)[2] + 1, 0, op) + body
    record = struct.pack(">q", adler32(transaction)) + pack_buffer(transaction) + b"B"
    log.write_bytes(log.read_bytes()[: offset + len(last) + 13] + record + PADDING)
    return log


def keep_first_snapshot(directory: Path) -> None:
    for file in files(directory, "snapshot")[1:]:
        file.unlink()


def test_every_snapshot_leads_to_the_tree_of_the_server(directory: Path) -> None:
    for file in reversed(files(directory, "snapshot")):
        loaded = load(directory.parent)
        assert tree_of(loaded.store) == TREE
        assert (loaded.summary["snapshot"], loaded.summary["digest_checked"]) == (str(file), True)
        assert loaded.summary["warnings"] == []
        assert b"/fixed/container" in loaded.store.tree.containers
        assert loaded.store.tree.ttls[b"/fixed/ttl"] == TTL_MS
        file.unlink()


@pytest.mark.parametrize("sample", SAMPLES_3_9)
def test_every_snapshot_of_zookeeper_3_9_leads_to_the_tree_of_the_server(tmp_path: Path, sample: str) -> None:
    directory = shutil.copytree(SAMPLES_3_9[sample] / "version-2", tmp_path / "version-2")
    expected = json.loads((SAMPLES_3_9[sample] / "expected.json").read_text())["tree"]
    for file in reversed(files(directory, "snapshot")):
        loaded = load(directory)
        assert tree_of(loaded.store) == {path: tuple(replies) for path, replies in expected.items()}
        assert (loaded.summary["snapshot"], loaded.summary["digest_checked"]) == (str(file), sample == "digest")
        file.unlink()


@pytest.mark.parametrize("seed", [*range(10), *soak(*range(10, 50))])
def test_fuzzy_snapshot_is_repaired_by_replay(directory: Path, seed: int) -> None:
    """Write a snapshot as ZooKeeper does, while the transactions of the real log are applied between its znodes."""
    rng = random.Random(seed)
    keep_first_snapshot(directory)
    [first] = files(directory, "snapshot")
    tree, _, _ = load_snapshot(first.name, first.read_bytes(), lambda done, total: None)
    pending = [transaction for log in files(directory, "log") for _, transaction in records(log)]

    def advance(count: int) -> int:
        zxid = 0
        for transaction in pending[:count]:
            session, _, zxid, time_ms, op = TXN_HEADER.unpack_from(transaction)
            tree.apply(op, JuteReader(transaction, TXN_HEADER.size), session, zxid, time_ms)
        del pending[:count]
        return zxid

    def serialize(path: bytes) -> Iterator[bytes]:
        advance(rng.choice([0, 3, 30]))
        if (node := tree.nodes.get(path)) is not None:
            stat = struct.pack(">qqqqqiiiqq", acl_ids.get(node.acl, 10**6), *msgspec.structs.astuple(node)[2:-1])
            yield pack_buffer(path) + pack_buffer(node.data) + stat
            for name in rng.sample(sorted(node.children or ()), len(node.children or ())):
                yield from serialize(path + b"/" + name)

    start_zxid = advance(rng.randint(1, 100))
    acl_ids = {node.acl: index for index, node in enumerate(tree.nodes.values())}
    content = first.read_bytes()[:16] + struct.pack(">i", len(tree.sessions))
    content += b"".join(struct.pack(">qi", *session) for session in tree.sessions.items())
    content += struct.pack(">i", len(acl_ids))
    content += b"".join(struct.pack(">q", index) + (acl or b"") for acl, index in acl_ids.items())
    content += b"".join(serialize(b"")) + pack_buffer(b"/")
    content += struct.pack(">q", adler32(content)) + pack_buffer(b"/")
    (directory / f"snapshot.{start_zxid:x}").write_bytes(content)
    assert tree_of(load(directory).store) == TREE


def snappy(content: bytes) -> bytes:
    blocks = (bytes(cramjam.snappy.compress_raw(part)) for part in (content[:500], content[500:]))
    return b"\x82SNAPPY\0\0\0\0\1\0\0\0\1" + b"".join(map(pack_buffer, blocks))


@pytest.mark.parametrize(("suffix", "compress"), [("", bytes), (".gz", gzip.compress), (".snappy", snappy)])
def test_incomplete_snapshot_is_skipped_and_reported(
    directory: Path, suffix: str, compress: Callable[[bytes], bytes]
) -> None:
    plain = files(directory, "snapshot")[-1]
    content, newest = compress(plain.read_bytes()), plain.rename(f"{plain}{suffix}")
    for size in (len(content), len(content) - 1, len(content) // 2, 1, 0):
        newest.write_bytes(content[:size])
        loaded = load(directory)
        assert tree_of(loaded.store) == TREE
        assert (f"WARNING: {newest} is incomplete" in loaded.text) == (size < len(content))


def test_torn_last_record_is_dropped_and_reported(directory: Path) -> None:
    log = append(directory, Op.DELETE, pack_buffer(b"/fixed/secret"))
    content, (offset, _) = log.read_bytes().removesuffix(PADDING), records(log)[-1]
    for size in (offset + 7, offset + 12, offset + 30, len(content) - 1):
        log.write_bytes(content[:size] + PADDING)
        loaded = load(directory)
        assert tree_of(loaded.store) == TREE
        assert f"WARNING: {log} ends with an incomplete record at byte {offset:,}" in loaded.text


def test_truncated_newest_log_is_refused_unless_forced(directory: Path) -> None:
    log = files(directory, "log")[-1]
    content, (offset, _) = log.read_bytes(), records(log)[-2]
    for size in (0, 16, offset, offset + 4, offset + 12, offset + 30):
        log.write_bytes(content[:size])
        with pytest.raises(CliError, match=f"{log} is truncated"):
            load(directory)
    result = CliRunner().invoke(main, ["snapshot", "inspect", str(directory), "--skip-hash-check"])
    assert result.exit_code == 0 and f"WARNING: {log} is truncated" in result.output


def test_no_flipped_bit_in_a_record_is_taken_for_the_end_of_the_log(directory: Path) -> None:
    log = files(directory, "log")[-1]
    for offset, transaction in records(log)[-2:]:
        for position in (*range(offset, offset + 14), offset + 12 + len(transaction)):
            with pytest.raises(CliError, match=f"{log} is corrupt"):
                load(flip(log, position, 4).parent)
            flip(log, position, 4)


def remove_log(directory: Path) -> Path:
    keep_first_snapshot(directory)
    logs = files(directory, "log")
    logs[-2].unlink()
    return logs[-1]


def remove_end_of_epoch(directory: Path) -> Path:
    keep_first_snapshot(directory)
    log = [file for file in files(directory, "log") if file.name.startswith("log.1")][-1]
    log.write_bytes(log.read_bytes()[: records(log)[1][0]])
    return files(directory, "log")[-1]


def remove_logs_after_incomplete_snapshot(directory: Path) -> Path:
    snapshot = files(directory, "snapshot")[-1]
    snapshot.write_bytes(b"")
    for log in files(directory, "log")[-2:]:
        log.unlink()
    return snapshot


def remove_logs_before_snapshot_ends(directory: Path) -> Path:
    """This is also the result of adding a newer snapshot from another ensemble."""
    for log in files(directory, "log")[-2:]:
        log.unlink()
    return files(directory, "snapshot")[-1]


def remove_all(directory: Path, kind: str) -> Path:
    for file in files(directory, kind):
        file.unlink()
    return directory


def set_acl(directory: Path, scheme: bytes) -> Path:
    return append(directory, Op.SET_ACL, SetACL(b"/fixed", (AclEntry(31, scheme, b"key"),), 1).encode())


DAMAGE: dict[str, tuple[Callable[[Path], Path], str]] = {
    "corrupt snapshot": (lambda d: flip(files(d, "snapshot")[-1], 300), "checksum mismatch"),
    "foreign snapshot": (lambda d: flip(files(d, "snapshot")[-1], 0), "not a ZooKeeper snapshot"),
    "foreign log": (lambda d: flip(files(d, "log")[-1], 7), "not a ZooKeeper transaction log"),
    "corrupt epoch": (lambda d: flip(d / "currentEpoch", 0, 64), "expected an epoch"),
    "log missing": (remove_log, "transactions are missing"),
    "end of epoch missing": (remove_end_of_epoch, "does not match ZooKeeper's digest"),
    "logs end before snapshot": (remove_logs_after_incomplete_snapshot, "transactions are missing"),
    "snapshot newer than logs": (remove_logs_before_snapshot_ends, "from another ensemble"),
    "no logs": (lambda d: remove_all(d, "log"), "--data-log-dir"),
    "no snapshots": (lambda d: remove_all(d, "snapshot"), "not a ZooKeeper data directory"),
    "unknown transaction": (lambda d: append(d, 77, b""), "unknown transaction type 77"),
    "custom scheme": (lambda d: set_acl(d, b"custom"), "cannot enforce the ACL of '/fixed'"),
    "literal auth": (lambda d: set_acl(d, b"auth"), "cannot enforce the ACL of '/fixed'"),
}


@pytest.mark.parametrize(
    ("kind", "start", "message"),
    [
        ("snapshot", b"", "not a ZooKeeper snapshot"),
        ("snapshot", gzip.compress(bytes(100)), "not a ZooKeeper snapshot"),
        ("log", b"", "not a ZooKeeper transaction log"),
    ],
    ids=["snapshot", "gzip", "log"],
)
def test_disk_image_is_refused_without_being_read(directory: Path, kind: str, start: bytes, message: str) -> None:
    file = files(directory, kind)[-1]
    file.write_bytes(start)
    os.truncate(file, 256 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(CliError, match=message):
            load_zookeeper_dir(directory, None, skip_hash_check=False)
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("is_compressed", [False, True])
def test_snapshot_has_a_size_limit(directory: Path, monkeypatch: pytest.MonkeyPatch, is_compressed: bool) -> None:
    for module in ("data_dir", "snapshot_file"):
        monkeypatch.setattr(f"quorate.services.zookeeper.backup.{module}.MAX_FILE_BYTES", 1 << 20)
    file = files(directory, "snapshot")[-1]
    content = file.read_bytes() + bytes(1 << 20)
    file.write_bytes(gzip.compress(content) if is_compressed else content)
    with pytest.raises(CliError, match="larger than the limit"):
        load_zookeeper_dir(directory, None, skip_hash_check=False)


@pytest.mark.parametrize("name", DAMAGE)
def test_damaged_directory_is_refused_without_writing(directory: Path, tmp_path: Path, name: str) -> None:
    damage, message = DAMAGE[name]
    file = damage(directory)
    result = restore(directory, tmp_path / "new")
    assert result.exit_code == 1 and message in result.output and str(file) in result.output, result.output
    assert not (tmp_path / "new").exists()


def test_log_directory_without_logs_is_refused(directory: Path, tmp_path: Path) -> None:
    keep_first_snapshot(remove_all(directory, "log"))
    with pytest.raises(CliError, match="has no log"):
        load(directory, tmp_path)


def test_target_with_other_files_is_refused(directory: Path) -> None:
    result = restore(directory.parent, directory.parent)
    assert result.exit_code == 1 and "is not empty" in result.output
    assert list(directory.parent.iterdir()) == [directory]


def test_ttl_nodes_age_if_no_transaction_follows_the_snapshot(directory: Path) -> None:
    files(directory, "log")[-1].unlink()
    loaded = load(directory)
    assert loaded.summary["transactions"] == 0
    store, reaper = loaded.store, ContainerReaper()
    reaper.start(store, 0)
    deletions = [command for _ in range(2) for command in reaper.find_deletions(store, TTL_MS + 1)]
    assert any(b"/fixed/ttl" in command for command in deletions)


def test_separate_log_directory(directory: Path, tmp_path: Path) -> None:
    log_dir = tmp_path / "log" / "version-2"
    log_dir.mkdir(parents=True)
    with pytest.raises(CliError, match="outside the log directory"):
        load(directory, log_dir)
    for log in files(directory, "log"):
        log.rename(log_dir / log.name)
    arguments = ["snapshot", "inspect", str(directory), "--data-log-dir", str(log_dir.parent), "--json"]
    summary = json.loads(CliRunner().invoke(main, arguments).output)
    assert (summary["znodes"], summary["warnings"]) == (len(TREE) + 1, [])


def test_session_close_without_a_list_of_paths_deletes_ephemerals(directory: Path) -> None:
    append(directory, Op.CLOSE_SESSION, b"", EXPECTED["session"])
    assert "/fixed/ephemeral" not in tree_of(load(directory).store)


def test_ephemeral_without_a_session_is_deleted_and_reported(directory: Path) -> None:
    append(directory, Op.CREATE, Create(b"/orphan", b"").encode()[:-4] + b"\1" + struct.pack(">i", 999))
    loaded = load(directory)
    assert "/orphan" not in tree_of(loaded.store)
    assert "1 ephemeral znodes had no session" in loaded.text


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize("keeps_sessions", [True, False])
def test_imported_cluster_serves_the_data(directory: Path, make_cluster: MakeCluster, keeps_sessions: bool) -> None:
    cluster = make_cluster(1, services=("zookeeper",), name="zookeeper")
    [node] = cluster.nodes
    options = ("--bump-revision", "0") if keeps_sessions else ()
    result = restore(directory.parent, node.data, *options, peer=node.peer)
    assert result.exit_code == 0 and "the tree digest matches" in result.output, result.output
    cluster.start()

    async def scenario() -> None:
        # A client can have seen a zxid that only other servers had logged.
        session, password = EXPECTED["session"], bytes.fromhex(EXPECTED["password"])
        raw = await RawClient.open(node.address, 10_000, session, password, seen_zxid=0x2FFFFFFFF)
        assert raw.session == (session if keeps_sessions else 0)
        if not keeps_sessions:
            raw = await RawClient.open(node.address)
        assert (await raw.call(1, Op.GET_DATA, PathAndWatch(b"/fixed/secret", False).encode()))[0] == ErrorCode.NO_AUTH
        assert (await raw.call(1, Op.SET_ACL, SetACL(b"/fixed/secret", Create(b"", b"").acl, -1).encode()))[
            0
        ] == ErrorCode.NO_AUTH
        config = await raw.call(1, Op.GET_DATA, PathAndWatch(b"/zookeeper/config", False).encode())
        assert b"server.200" not in config[1]
        tree = await read_tree(node.address)
        assert tree == TREE if keeps_sessions else "/fixed/ephemeral" not in tree
        reader = JuteReader((await raw.call(1, Op.CREATE2, Create(b"/fixed/", b"", flags=2).encode()))[1])
        assert reader.string("path") == b"/fixed/0000000004"
        assert read_stat(reader).czxid > 3 << 32
        codes = [(await raw.call(1, Op.CREATE, Create(b"/fixed/", b"", flags=2).encode()))[0] for _ in range(3)]
        assert codes.count(ErrorCode.QUOTA_EXCEEDED) == (2 if keeps_sessions else 1)

    asyncio.run(scenario())
