"""Loads and describes etcd's own snapshot files, so that `quorate snapshot` can inspect and import them.

A file can be the output of `etcdctl snapshot save` or the `db` file from an etcd data directory.
"""

from __future__ import annotations

import mmap
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorate.cli.common.errors import CliError
from quorate.cli.common.progress import spinner
from quorate.cli.common.tables import format_bytes

if TYPE_CHECKING:
    from quorate.services.etcd.store.store import EtcdStore

CHECKSUM_BYTES: Final = 32
SECTOR_BYTES: Final = 512
"""A database's size is a multiple of this. `etcdctl snapshot save` appends a SHA-256 checksum."""
_HASH_CHUNK_BYTES: Final = 1 << 20


def is_etcd_file(file: Path) -> bool:
    """Return whether `file` is an etcd database. Raise `CliError` if it cannot be read."""
    from quorate.services.etcd.backup.bbolt.reader import is_database

    try:
        with file.open("rb") as stream:
            return is_database(stream.read(64))
    except OSError as error:
        raise CliError(f"cannot read {file}: {error.strerror}") from error


def load_etcd_file(file: Path, *, skip_hash_check: bool) -> EtcdStore:
    """Verify an etcd snapshot and load it into a new store. Raise `CliError` if it is unreadable or corrupt."""
    from quorate.services.etcd.backup.bbolt.reader import CorruptDatabaseError, NotADatabaseError, open_database
    from quorate.services.etcd.backup.bbolt_import import load_state
    from quorate.services.etcd.store.store import EtcdStore

    store = EtcdStore()
    try:
        with spinner(sys.stderr, f"loading {file} ..."), _map_file(file) as data:
            if not skip_hash_check:
                _check_hash(file, data)
            store.install(load_state(open_database(data)))
    except (CorruptDatabaseError, NotADatabaseError, ValueError) as error:
        raise CliError(f"{file} is corrupt: {error}. Nothing was changed; use another snapshot.") from error
    except OSError as error:
        raise CliError(f"cannot read {file}: {error.strerror}") from error
    return store


@contextmanager
def _map_file(file: Path) -> Iterator[mmap.mmap]:
    with file.open("rb") as stream, mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as data:
        yield data


def _check_hash(file: Path, data: mmap.mmap) -> None:
    size_bytes = len(data) - CHECKSUM_BYTES
    if size_bytes % SECTOR_BYTES:
        raise CliError(
            f"{file} is truncated or has no checksum. Snapshots from `etcdctl snapshot save` have one. For a `db` "
            "file copied from the data directory of a stopped etcd, add --skip-hash-check."
        )
    digest = sha256()
    for start in range(0, size_bytes, _HASH_CHUNK_BYTES):
        digest.update(data[start : min(start + _HASH_CHUNK_BYTES, size_bytes)])
    if digest.digest() != data[size_bytes:]:
        raise CliError(f"{file} is corrupt: checksum mismatch. Nothing was changed; use another snapshot.")


def snapshot_to_dict(file: Path, store: EtcdStore) -> dict[str, object]:
    """Return the output of `quorate snapshot inspect --json` for an etcd snapshot."""
    return {"format": "etcd", "size_bytes": file.stat().st_size, **store.stats()}


def describe_snapshot(file: Path, store: EtcdStore) -> str:
    stats = store.stats()
    return (
        f"etcd snapshot, {format_bytes(file.stat().st_size)}: {stats['keys']:,} keys at revision "
        f"{stats['revision']:,}, {stats['versions']:,} changes, {stats['leases']:,} leases"
    )
