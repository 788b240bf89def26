"""Runs a real cluster on Linux, and saves its data directories and a backup as the archive of the newest format."""

from __future__ import annotations

import argparse
import hashlib
import os
import socket
import sys
import time
import urllib.request
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from quorate.common.runtime.format_version import NEWEST
from tests.formats.frozen import contents
from tests.formats.frozen.archive import BACKUP, BATCHES, CHECKSUMS, CLUSTER_NAME, archive_path, write_archive
from tests.support.e2e.cluster import Cluster, Node, eventually, succeed
from tests.support.paths import ROOT

HOST = "127.0.68.1"
"""Nodes that start from the archive also dial their recorded addresses. No test listens on this one."""
TASK_DELAY_S = 40


def group_indexes(node: Node, field: str) -> list[int]:
    return [group[field] for group in node.require_status().raw["groups"]]


def take_snapshots(node: Node) -> list[int]:
    """Take a snapshot of every group, and return their indexes."""
    applied = group_indexes(node, "applied_index")
    headers = {"authorization": f"Bearer {contents.ADMIN_TOKEN}", "content-type": "application/json"}
    urllib.request.urlopen(
        urllib.request.Request(f"http://{node.config.listen.admin}/snapshot", b"{}", headers)
    ).close()
    eventually(
        lambda: all(map(int.__ge__, group_indexes(node, "snapshot_index"), applied, strict=True)), "the snapshots exist"
    )
    return group_indexes(node, "snapshot_index")


def generate(directory: Path) -> dict[str, bytes]:
    """Return the files of the archive by name."""
    settings = contents.cluster_settings(directory)
    cluster = Cluster(directory, 3, settings, name=CLUSTER_NAME, services=contents.SERVICES, protocol=None, host=HOST)
    with closing(cluster):
        contents.prepare(cluster.start())
        start_s = time.monotonic()
        first = contents.write_batch(cluster, "snapshot", TASK_DELAY_S)
        succeed(cluster.command("snapshot", "save", str(directory / BACKUP)))
        snapshots = [take_snapshots(node) for node in cluster.nodes]
        second = contents.write_batch(cluster, "wal", TASK_DELAY_S)
        assert [group_indexes(node, "snapshot_index") for node in cluster.nodes] == snapshots, "the WAL has no tail"
        for node in cluster.nodes:
            node.kill()
        assert time.monotonic() - start_s < TASK_DELAY_S, "the tasks are no longer pending: use an idle machine"
    (directory / BATCHES).write_bytes(msgspec.json.encode([first, second]))
    paths = [directory / BACKUP, directory / BATCHES, *directory.glob("node-*/data/**/*")]
    files = {path.relative_to(directory).as_posix(): path.read_bytes() for path in paths if path.is_file()}
    for text in (str(directory), str(ROOT), sys.prefix, f"{Path.home()}/", socket.gethostname()):
        if len(text) > 3:  # A shorter text can occur in a checksum by chance.
            assert not [name for name in files if text.encode() in files[name]], f"the data contains {text!r}"
    return files


def main() -> None:
    argparse.ArgumentParser(prog="python -m tests.formats.frozen", description=__doc__).parse_args()
    path = archive_path(NEWEST)
    if path.exists() or path.name in CHECKSUMS.read_text().split():
        sys.exit(f"Format {NEWEST} is already frozen, and its archive is never replaced.")
    os.environ["QUORATE_ADMIN_TOKEN"] = contents.ADMIN_TOKEN
    with TemporaryDirectory() as directory:
        write_archive(path, generate(Path(directory)))
    with CHECKSUMS.open("a") as checksums:
        checksums.write(f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n")
    print(f"wrote {path}, and added it to {CHECKSUMS.name}")


if __name__ == "__main__":
    main()
