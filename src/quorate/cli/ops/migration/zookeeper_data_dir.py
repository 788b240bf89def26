"""Loads and describes a ZooKeeper data directory, so that `quorate snapshot` can inspect and import it."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.cli.common.errors import CliError
from quorate.cli.common.progress import ProgressDisplay, spinner
from quorate.cli.common.tables import format_bytes

if TYPE_CHECKING:
    from quorate.services.zookeeper.store.store import ZooKeeperStore


@dataclass(frozen=True, slots=True)
class LoadedDataDir:
    """The store that was built from a ZooKeeper data directory, with its summary as text and for `--json`."""

    store: ZooKeeperStore
    text: str
    summary: dict[str, object]


def load_zookeeper_dir(data_dir: Path, log_dir: Path | None, *, skip_hash_check: bool) -> LoadedDataDir:
    """Verify a ZooKeeper data directory and load it. Raise `CliError` if it is unreadable or cannot be imported."""
    from quorate.services.zookeeper.backup.data_dir import load_data_dir
    from quorate.services.zookeeper.backup.errors import DataDirError
    from quorate.services.zookeeper.backup.store_import import build_store

    progress = ProgressDisplay(sys.stderr)

    def on_progress(file: Path, done: int, total: int) -> None:
        progress.update(lambda: f"reading {file}: {format_bytes(done)} of {format_bytes(total)}")

    try:
        with progress:
            state = load_data_dir(data_dir, log_dir, force=skip_hash_check, on_progress=on_progress)
        with spinner(sys.stderr, f"converting {len(state.tree.nodes):,} znodes ..."):
            store = build_store(state)
    except DataDirError as error:
        raise CliError(f"{error}. Nothing was changed.") from error
    except OSError as error:
        raise CliError(f"cannot read {error.filename or data_dir}: {error.strerror}") from error
    stats = store.stats()
    written = datetime.fromtimestamp(state.time_ms / 1000, UTC).strftime(", written %Y-%m-%d %H:%M:%S UTC")
    lines = [
        f"ZooKeeper data directory: {stats['znodes']:,} znodes ({stats['ephemerals']:,} ephemeral), "
        f"{format_bytes(stats['data_bytes'])}, {stats['sessions']:,} sessions",
        f"read {state.snapshot.name} and {state.transaction_count:,} later transactions",
        f"the last zxid is 0x{state.zxid:x}{written if state.time_ms else ''}",
        f"all checksums are valid, and the tree digest {'was not checked' if state.digest is None else 'matches'}",
        *(f"WARNING: {warning}" for warning in state.warnings),
    ]
    summary = {
        "format": "zookeeper",
        **stats,
        "zxid": state.zxid,
        "snapshot": str(state.snapshot),
        "transactions": state.transaction_count,
        "digest_checked": state.digest is not None,
        "warnings": state.warnings,
    }
    return LoadedDataDir(store, "\n".join(lines), summary)
