"""Snapshots of a real etcd, as `quorate snapshot` takes them: `etcdctl snapshot save`, or the `db` of a data folder."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorate.cli.common.errors import CommandError
from quorate.cli.common.tables import show_bytes

if TYPE_CHECKING:
    from quorate.services.etcd.store.store import Store

CHECKSUM_BYTES: Final = 32
SECTOR_BYTES: Final = 512
"""A database has a multiple of this; `etcdctl snapshot save` puts a SHA-256 behind it."""
_READ_BYTES: Final = 1 << 20


def is_etcd_file(file: Path) -> bool:
    """Raises CommandError where it cannot be read."""
    from quorate.services.etcd.backup.bbolt.reader import is_database

    try:
        with file.open("rb") as opened:
            return is_database(opened.read(64))
    except OSError as error:
        raise CommandError(f"cannot read {file}: {error.strerror}") from error


def load_etcd_file(file: Path, *, skip_hash_check: bool) -> Store:
    """All that it holds, checked.  Raises CommandError."""
    from quorate.services.etcd.backup.bbolt.reader import DamagedDatabase, NotADatabase, open_database
    from quorate.services.etcd.backup.bbolt_import import load
    from quorate.services.etcd.store.store import Store

    store = Store()
    try:
        with _mapped(file) as data:
            if not skip_hash_check:
                _check_hash(file, data)
            store.install(load(open_database(data)))
    except (DamagedDatabase, NotADatabase, ValueError) as error:
        raise CommandError(f"{file} is damaged: {error}. Nothing was changed; use another snapshot.") from error
    except OSError as error:
        raise CommandError(f"cannot read {file}: {error.strerror}") from error
    return store


@contextmanager
def _mapped(file: Path) -> Iterator[mmap.mmap]:
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data:
        yield data


def _check_hash(file: Path, data: mmap.mmap) -> None:
    size_bytes = len(data) - CHECKSUM_BYTES
    if size_bytes % SECTOR_BYTES:
        raise CommandError(
            f"{file} has no checksum, or is cut off. A snapshot of `etcdctl snapshot save` has one; "
            "for a copy of a data folder's file `db`, whose etcd had stopped, add --skip-hash-check."
        )
    digest = sha256()
    for start in range(0, size_bytes, _READ_BYTES):
        digest.update(data[start : min(start + _READ_BYTES, size_bytes)])
    if digest.digest() != data[size_bytes:]:
        raise CommandError(f"{file} is damaged: its checksum is wrong. Nothing was changed; use another snapshot.")


def as_data(file: Path, store: Store) -> dict[str, object]:
    """The JSON of `quorate snapshot inspect --json`."""
    return {"format": "etcd", "size_bytes": file.stat().st_size, **store.summary()}


def as_text(file: Path, store: Store) -> str:
    found = store.summary()
    return (
        f"a snapshot of etcd, {show_bytes(file.stat().st_size)}: {found['keys']:,} keys at revision "
        f"{found['revision']:,}, {found['versions']:,} changes, {found['leases']:,} leases"
    )
