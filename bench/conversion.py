"""Compares restoring a backup of an old format with restoring the same data in a current format.

    python bench/conversion.py OLD_PYTHON [--service etcd|zookeeper|consul] [--keys N]

OLD_PYTHON is an interpreter in which an old commit of Quorate is installed. Its node receives the keys on the default
ports, which must be free, and saves the backup. The script prints the best time and peak memory of three runs of
`quorate snapshot restore`, and exits with code 1 if the old backup needs more than twice as much of either.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from collections.abc import Iterable
from pathlib import Path
from urllib.request import Request, urlopen

from kazoo.client import KazooClient

import quorate
from quorate.conversion.backup import convert_backup

VALUE = b"v" * 100
BATCH = 50
RUNS = 3


def write_etcd(batches: Iterable[list[str]]) -> None:
    with quorate.Client("127.0.0.1:2379") as client:
        for keys in batches:
            with client.transaction() as transaction:
                for key in keys:
                    transaction.put(key, VALUE)


def write_zookeeper(batches: Iterable[list[str]]) -> None:
    client = KazooClient("127.0.0.1:2181")
    client.start()
    for keys in batches:
        with client.transaction() as transaction:
            for key in keys:
                transaction.create(f"/{key}", VALUE)
    client.stop()


def write_consul(batches: Iterable[list[str]]) -> None:
    for keys in batches:
        body = [{"KV": {"Verb": "set", "Key": key, "Value": b64encode(VALUE).decode()}} for key in keys]
        urlopen(Request("http://127.0.0.1:8500/v1/txn", json.dumps(body).encode(), method="PUT")).close()


WRITERS = {"etcd": write_etcd, "zookeeper": write_zookeeper, "consul": write_consul}


def save_old_backup(python: str, directory: Path, service: str, keys: int) -> None:
    command = [python, "-m", "quorate"]
    with subprocess.Popen([*command, "up", "--nodes", "1"], cwd=directory, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout is not None and any("Ctrl-C" in line for line in up.stdout), "the old node did not start"
            WRITERS[service]([f"bench-{first + each:09}" for each in range(BATCH)] for first in range(0, keys, BATCH))
            subprocess.run([*command, "snapshot", "save", "old"], cwd=directory, check=True, stdout=subprocess.DEVNULL)
        finally:
            up.terminate()


def restore(backup: Path, data: str) -> tuple[float, float]:
    """Return the seconds and the peak MiB of one restore."""
    command = [sys.executable, "-m", "quorate", "snapshot", "restore", backup.name, "--data", data]
    started = time.monotonic()
    process = subprocess.Popen(
        [*command, "--node", "0", "--peer", "127.0.0.1:3181"], cwd=backup.parent, stdout=subprocess.DEVNULL
    )
    _, process.returncode, usage = os.wait4(process.pid, 0)
    assert process.returncode == 0, "the restore failed"
    assert usage.ru_maxrss > resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, "the peak was inherited: use more keys"
    return time.monotonic() - started, usage.ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old_python")
    parser.add_argument("--service", choices=WRITERS, default="etcd")
    parser.add_argument("--keys", type=int, default=500_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        old, current = Path(name, "old"), Path(name, "current")
        save_old_backup(arguments.old_python, Path(name), arguments.service, arguments.keys)
        with current.open("wb") as output:
            convert_backup(old, output, print, lambda done, total: None)
        runs = [[restore(backup, f"{backup.name}-{run}") for backup in (old, current)] for run in range(RUNS)]
    (old_s, old_mib), (current_s, current_mib) = map(min, zip(*runs, strict=True))
    print(f"old format: {old_s:.1f} s, {old_mib:.0f} MiB; current format: {current_s:.1f} s, {current_mib:.0f} MiB")
    sys.exit(old_s > 2 * current_s or old_mib > 2 * current_mib)


if __name__ == "__main__":
    main()
