"""Tests for `quorate snapshot` with complete, truncated, corrupt and missing backups."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.cli.ops import snapshot as snapshot_module
from quorate.node.disaster_recovery import load_data_dir
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.storage.backup import inspect
from quorate.storage.datadir.metadata import Identity, UnfinishedRecoveryError
from quorate.storage.disk.posix import PosixDisk
from tests.support.cli.fake_admin_servers import fake_listener, http_response, make_node_status
from tests.support.deadlines import scaled
from tests.support.node.data_dirs import CLUSTER_ID, make_backup, read_files, write_data_dir, zookeeper_state
from tests.support.zookeeper.migration import SAMPLE_DIR


def snapshot(*arguments: str | Path) -> Result:
    return CliRunner().invoke(main, ["snapshot", *map(str, arguments)])


@pytest.fixture
def content(tmp_path: Path) -> bytes:
    with closing(PosixDisk(tmp_path / "served")) as disk:
        return make_backup(disk)


@contextmanager
def serve_backup(response: bytes, after_status_requests: int = 0) -> Iterator[str]:
    """Start a fake node that responds to `GET /backup` with `response`, and yield its address."""
    admins: list[str] = []
    status_requests = threading.Semaphore(0)

    def respond(request: bytes) -> bytes:
        if request.startswith(b"GET /backup "):
            for _ in range(after_status_requests):
                assert status_requests.acquire(timeout=scaled(30))
            return response
        status_requests.release()
        return http_response(json.dumps(make_node_status(0, admins)).encode())

    with fake_listener(respond) as port:
        admins.append(f"127.0.0.1:{port}")
        yield admins[0]


def streamed_response(content: bytes) -> bytes:
    """Return a response like a real node's, which has no Content-Length and ends when the connection closes."""
    return b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + content


def file_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if path.name != "served")


# --- save ------------------------------------------------------------------------------------


def test_save_writes_backup_and_prints_summary(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    with serve_backup(streamed_response(content)) as admin:
        result = snapshot("save", file, "--endpoint", admin)
    assert result.exit_code == 0, result.output
    assert file.read_bytes() == content
    assert file_names(tmp_path) == ["lab.quorate"]
    assert f"saved {file}: " in result.output
    assert f"cluster lab (id {CLUSTER_ID}, raft), saved 2023-11-14 22:13:20 UTC by Quorate 0.1.0" in result.output


def test_save_waits_while_a_live_node_writes_its_snapshots(
    tmp_path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_module, "NODE_CHECK_INTERVAL_S", 0.5)
    with serve_backup(streamed_response(content), after_status_requests=2) as admin:
        result = snapshot("save", tmp_path / "lab.quorate", "--endpoint", admin)
    assert result.exit_code == 0, result.output


def test_save_gives_up_on_a_node_that_stops_responding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_module, "NODE_CHECK_INTERVAL_S", 0.05)
    responses = [http_response(json.dumps(make_node_status(0, ["127.0.0.1:1"])).encode())]
    has_given_up = threading.Event()

    def respond(request: bytes) -> bytes:
        if responses:
            return responses.pop()
        has_given_up.wait(scaled(30))
        return b""

    with fake_listener(respond) as port:
        result = snapshot("save", tmp_path / "lab.quorate", "--endpoint", f"127.0.0.1:{port}")
        has_given_up.set()
    assert "no response within 0.05 s; nothing was saved" in result.output
    assert file_names(tmp_path) == []


def test_save_prints_the_reason_for_a_rejection_as_text(tmp_path: Path) -> None:
    body = json.dumps({"done": False, "lines": [], "problem": "shard 2 has no leader"}).encode()
    with serve_backup(http_response(body, "503 Service Unavailable")) as admin:
        result = snapshot("save", tmp_path / "lab.quorate", "--endpoint", admin)
    assert "backup: shard 2 has no leader; nothing was saved" in result.output


def test_save_accepts_chunked_encoding(tmp_path: Path, content: bytes) -> None:
    chunks = [content[offset : offset + 100] for offset in range(0, len(content), 100)]
    chunked = b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks) + b"0\r\n\r\n"
    with serve_backup(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunked) as admin:
        result = snapshot("save", tmp_path / "lab.quorate", "--endpoint", admin)
    assert result.exit_code == 0, result.output
    assert (tmp_path / "lab.quorate").read_bytes() == content


def test_nothing_is_overwritten_without_force(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    file.write_bytes(b"the only backup of last year")
    with serve_backup(streamed_response(content)) as admin:
        rejected = snapshot("save", file, "--endpoint", admin)
        assert file.read_bytes() == b"the only backup of last year"
        forced = snapshot("save", file, "--force", "--endpoint", admin)
    assert rejected.exit_code == 1
    assert "already exists" in rejected.output
    assert forced.exit_code == 0, forced.output
    assert file.read_bytes() == content
    assert file_names(tmp_path) == ["lab.quorate"]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("failure", ["cut", "flipped", "cut chunks", "refused", "nothing"])
def test_failed_save_leaves_no_partial_file(tmp_path: Path, content: bytes, failure: str, force: bool) -> None:
    file = tmp_path / "lab.quorate"
    if force:
        file.write_bytes(b"old")
    responses = {
        "cut": streamed_response(content[:-1]),
        "flipped": streamed_response(content[:300] + bytes([content[300] ^ 1]) + content[301:]),
        "cut chunks": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n64\r\n" + content[:90],
        "refused": http_response(b"another backup is in progress", "503 Service Unavailable"),
        "nothing": b"",
    }
    with serve_backup(responses[failure]) as admin:
        result = snapshot("save", file, "--endpoint", admin, *(["--force"] if force else []))
    assert result.exit_code == 1
    assert "nothing was saved" in result.output
    assert file_names(tmp_path) == (["lab.quorate"] if force else [])
    if force:
        assert file.read_bytes() == b"old"
    if failure == "refused":
        assert "another backup is in progress" in result.output


def test_save_to_missing_directory_fails(tmp_path: Path, content: bytes) -> None:
    with serve_backup(streamed_response(content)) as admin:
        result = snapshot("save", tmp_path / "nowhere" / "lab.quorate", "--endpoint", admin)
    assert result.exit_code == 1
    assert "Error: cannot write " in result.output


@pytest.mark.integration
def test_ctrl_c_during_save_leaves_no_partial_file(tmp_path: Path, content: bytes) -> None:
    """The node stalls after sending half of the backup, and the user presses Ctrl-C."""

    async def run() -> int:
        half_sent = asyncio.Event()
        admins: list[str] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            request = await reader.readuntil(b"\r\n\r\n")
            if request.startswith(b"GET /status "):
                writer.write(http_response(json.dumps(make_node_status(0, admins)).encode()))
                writer.close()
                return
            writer.write(streamed_response(content[: len(content) // 2]))
            half_sent.set()
            await reader.read()
            writer.close()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        admins.append(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        arguments = ("snapshot", "save", str(tmp_path / "lab.quorate"), "--endpoint", admins[0])
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "quorate", *arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        async with asyncio.timeout(30):
            await half_sent.wait()
            process.send_signal(signal.SIGINT)
            _, errors = await process.communicate()
        server.close()
        assert b"Traceback" not in errors
        assert process.returncode is not None
        return process.returncode

    assert asyncio.run(run()) == 130
    assert file_names(tmp_path) == []


# --- inspect ---------------------------------------------------------------------------------


def test_inspect_prints_cluster_and_groups(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    file.write_bytes(content)
    result = snapshot("inspect", file)
    assert result.exit_code == 0, result.output
    assert result.output.startswith(f"{file}: all checksums are valid\n")
    rows = [line.split() for line in result.output.splitlines()[-2:]]
    assert [row[:3] for row in rows] == [["zookeeper", "400", "6"], ["cluster", "30", "5"]]
    data = json.loads(snapshot("inspect", file, "--json").output)
    assert (data["cluster"], data["cluster_id"], data["size_bytes"]) == ("lab", CLUSTER_ID, len(content))
    assert [group["index"] for group in data["groups"]] == [400, 30]


def test_inspect_rejects_corrupt_or_missing_backup(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    for corrupt in (content[:-3], content[:200] + b"?" + content[201:], b"", b"something else entirely"):
        file.write_bytes(corrupt)
        result = snapshot("inspect", file)
        assert result.exit_code == 1
        assert f"Error: {file} at offset " in result.output
        assert "It cannot be restored" in result.output
    missing = snapshot("inspect", tmp_path / "none")
    assert missing.exit_code == 1
    assert "No such file" in missing.output


# --- restore ---------------------------------------------------------------------------------


def restore(file: Path, data: Path, *options: str) -> Result:
    return snapshot("restore", file, "--data", data, "--node", "7", "--peer", "10.0.0.7:3181", *options)


def test_restore_creates_cluster_with_new_id(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    file.write_bytes(content)
    result = restore(file, tmp_path / "data")
    assert result.exit_code == 0, result.output
    with closing(PosixDisk(tmp_path / "data")) as disk:
        identity = Identity.load(disk)
    assert identity is not None
    assert (identity.cluster, identity.node, identity.recovered_from) == ("lab", 7, CLUSTER_ID)
    assert identity.cluster_id != CLUSTER_ID
    assert identity.cluster_id in result.output
    assert '  7 = "10.0.0.7:3181"\n' in result.output
    assert "quorate member add ID HOST:PORT" in result.output
    assert file.read_bytes() == content
    renamed = restore(file, tmp_path / "other", "--cluster", "rehearsal")
    assert "cluster rehearsal has a new id, " in renamed.output
    assert identity.cluster_id not in renamed.output


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner of files")
def test_restore_as_root_keeps_owner_of_data_directory(tmp_path: Path, content: bytes) -> None:
    file, data = tmp_path / "lab.quorate", tmp_path / "data"
    file.write_bytes(content)
    data.mkdir()
    os.chown(data, 1234, 1235)
    assert restore(file, data).exit_code == 0
    assert {(path.stat().st_uid, path.stat().st_gid) for path in data.rglob("*")} == {(1234, 1235)}


def test_an_interrupted_restore_is_finished_by_the_same_command(
    tmp_path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, data = tmp_path / "lab.quorate", tmp_path / "data"
    file.write_bytes(content)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    for step in (
        "quorate.storage.rebuild.save_plan",
        "quorate.storage.rebuild.execute_plan",
        "quorate.storage.datadir.atomic_rename._rename_all",
    ):
        with monkeypatch.context() as patch:
            patch.setattr(step, interrupt)
            assert restore(file, data).exit_code == 130
    with closing(PosixDisk(data)) as disk, pytest.raises(UnfinishedRecoveryError, match="restore` again to finish it"):
        Identity.load(disk)
    result = restore(file, data)
    assert result.exit_code == 0, result.output
    assert result.output.startswith(f"finished an interrupted recovery in {data} (restored from lab.quorate)")
    with closing(PosixDisk(data)) as disk:
        identity = Identity.load(disk)
    assert identity is not None and identity.recovered_from == CLUSTER_ID
    assert f"cluster lab has a new id, {identity.cluster_id}, and one member: node 7." in result.output
    assert '  7 = "10.0.0.7:3181"\n' in result.output


def test_restore_of_corrupt_backup_creates_no_files(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    file.write_bytes(content[:200] + b"?" + content[201:])
    result = restore(file, tmp_path / "data")
    assert result.exit_code == 1
    assert "Error: " in result.output and "at offset" in result.output
    assert not (tmp_path / "data").exists()


def test_intact_backup_that_does_not_load_is_rejected_before_any_write(tmp_path: Path) -> None:
    file = tmp_path / "lab.quorate"
    with closing(PosixDisk(tmp_path / "served")) as disk:
        file.write_bytes(make_backup(disk, znodes=[b"not a snapshot"]))
    for result in (restore(file, tmp_path / "data"), snapshot("inspect", file)):
        assert result.exit_code == 1
        assert f"the snapshot of zookeeper in {file} has valid checksums, but" in result.output
    assert file_names(tmp_path) == ["lab.quorate"]


@pytest.mark.parametrize(
    ("options", "zxid"),
    [(("--bump-revision", "50", "--mark-compacted"), 53), (("--bump-revision", "0"), 2)],
)
def test_restore_bumps_the_revision(tmp_path: Path, content: bytes, options: tuple[str, ...], zxid: int) -> None:
    """The backup is at zxid 2. Expiring its one session takes another zxid."""
    file = tmp_path / "lab.quorate"
    file.write_bytes(content)
    snapshots = []
    for data in (tmp_path / "one", tmp_path / "other"):
        result = restore(file, data, *options)
        assert result.exit_code == 0, result.output
        with closing(PosixDisk(data)) as disk:
            assert zookeeper_state(disk).zxid == zxid
        snapshots.append(read_files(data / "snapshots"))
    assert snapshots[0] == snapshots[1], "every restore of one backup gives the same state"


SAVED_MS = 1_800_000_000_000


def restore_at(now_ms: int, file: Path, data: Path, *options: str) -> Result:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: now_ms * 1_000_000)
        return restore(file, data, *options)


@pytest.mark.parametrize("is_import", [False, True])
def test_each_restore_continues_above_the_previous_one(tmp_path: Path, content: bytes, is_import: bool) -> None:
    file = SAMPLE_DIR if is_import else tmp_path / "lab.quorate"
    (tmp_path / "lab.quorate").write_bytes(content)
    for now_ms in (SAVED_MS, SAVED_MS + 1):
        result = restore_at(now_ms, file, tmp_path / str(now_ms))
        assert f"Revisions were advanced to {now_ms}000" in result.output
        with closing(PosixDisk(tmp_path / str(now_ms))) as disk:
            source = load_data_dir(disk)
        assert 0 <= source.stores[1].revision - now_ms * 1000 < 10, "expiring a session takes a zxid"
        assert source.groups[1].snapshot_index == now_ms * 1000


@pytest.mark.parametrize(
    ("now_ms", "zxid", "problem"),
    [
        (1_699_999_999_999, 0, "is before the time of the data, 2023-11-14 22:13:20 UTC"),
        (1_700_000_000_000, 0, "cannot be right"),
        (2**53 // 1000, 0, "cannot be right"),
        (SAVED_MS, SAVED_MS * 1000, f"but the data has reached {SAVED_MS * 1000}"),
    ],
)
def test_restore_refuses_a_wrong_clock(tmp_path: Path, now_ms: int, zxid: int, problem: str) -> None:
    file, data = tmp_path / "lab.quorate", tmp_path / "data"
    with closing(PosixDisk(tmp_path / "served")) as disk:
        file.write_bytes(make_backup(disk, znodes=[*ZooKeeperStore(zxid).snapshot()]))
    result = restore_at(now_ms, file, data)
    assert result.exit_code == 1 and problem in result.output and "--bump-revision" in result.output
    assert restore_at(now_ms, file, data, "--bump-revision", "5").exit_code == 0, "the directory is still empty"


def test_mark_compacted_needs_a_bump(tmp_path: Path) -> None:
    assert restore(tmp_path / "none", tmp_path / "data", "--bump-revision", "0", "--mark-compacted").exit_code == 2


def test_restore_rejects_non_empty_directory(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "lab.quorate"
    file.write_bytes(content)
    with closing(PosixDisk(tmp_path / "data")) as disk:
        write_data_dir(disk)
        before = sorted((tmp_path / "data").rglob("*"))
        in_use = restore(file, tmp_path / "data")
    result = restore(file, tmp_path / "data")
    assert (in_use.exit_code, result.exit_code) == (1, 1)
    assert "is in use by a running node" in in_use.output
    assert "Choose a new or empty directory" in result.output
    assert sorted((tmp_path / "data").rglob("*")) == before
    assert inspect(file).header.cluster == "lab"
