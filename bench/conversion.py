"""Compares restoring a backup of an old format with restoring the same data in a current format.

    python bench/conversion.py OLD_PYTHON [--service etcd|zookeeper|consul] [--keys N]

OLD_PYTHON is an interpreter in which an old commit of Quorate is installed. Its node receives the keys on the default
ports, which must be free, and saves the backup. The script prints the best time and peak memory of three runs of
`quorate snapshot restore`, and exits with code 1 if the old backup needs more than twice as much of either.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import quorate
from quorate.conversion.backup import convert_backup

URLS = {"etcd": "127.0.0.1:2379", "zookeeper": "zookeeper://127.0.0.1:2181", "consul": "consul://127.0.0.1:8500"}
VALUE = b"v" * 100
WRITERS = 200
RUNS = 3


async def write_keys(url: str, keys: int) -> None:
    async with quorate.AsyncClient(url, timeout=120) as client:

        async def write(first: int) -> None:
            for number in range(first, keys, WRITERS):
                await client.put(f"/bench-{number:09}", VALUE)

        await asyncio.gather(*map(write, range(WRITERS)))


def save_old_backup(python: str, directory: Path, service: str, keys: int) -> None:
    command = [python, "-m", "quorate"]
    with subprocess.Popen([*command, "up", "--nodes", "1"], cwd=directory, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout is not None and any("Ctrl-C" in line for line in up.stdout), "the old node did not start"
            asyncio.run(write_keys(URLS[service], keys))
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
    return time.monotonic() - started, usage.ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old_python")
    parser.add_argument("--service", choices=URLS, default="etcd")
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
