"""Loads a ZooKeeper data directory: the newest complete snapshot, and then every later transaction in the logs.

The directory is only read. This module is stricter than ZooKeeper, which logs most of the following problems and starts
anyway: a corrupt snapshot, a gap between zxids, a truncated log, logs that end before the snapshot, and a wrong tree
digest.

A zxid has an epoch in its upper 32 bits and a counter in the lower ones, which restarts at 1 in each epoch. The zxids
therefore cannot show that the end of an epoch is missing. The tree digest of the last transaction does.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from quorate.common.user_files import read_bytes
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import Op
from quorate.services.zookeeper.backup.data_tree import DIGEST_VERSION, DataTree, format_path
from quorate.services.zookeeper.backup.errors import DataDirError, IncompleteSnapshotError
from quorate.services.zookeeper.backup.log_file import LogEnd, check_log_header, read_records
from quorate.services.zookeeper.backup.snapshot_file import MAX_FILE_BYTES, check_snapshot_header, load_snapshot

VERSION_DIR: Final = "version-2"
EPOCH_SHIFT: Final = 32
_COUNTER_MASK: Final = (1 << EPOCH_SHIFT) - 1
_FILE_NAME: Final = re.compile(r"(snapshot|log)\.([0-9a-f]{1,16})(\.gz|\.snappy)?")
_EPOCH_FILES: Final = ("currentEpoch", "acceptedEpoch")
_START_BYTES: Final = 4096
"""Enough to recognize a file, also if it is compressed."""
_PROGRESS_INTERVAL_TRANSACTIONS: Final = 4096

ProgressCallback: TypeAlias = Callable[[Path, int, int], None]
"""Receives the file that is being read, the number of bytes done and their total."""


@dataclass(slots=True)
class ReplayedState:
    """The state of a ZooKeeper server after its last logged transaction, and how it was obtained."""

    tree: DataTree
    snapshot: Path
    zxid: int
    digest: int | None
    """The tree digest that ZooKeeper recorded for this state, or `None` if there is none or it was not checked."""
    warnings: list[str]
    epoch: int = 0
    """The highest epoch that the server knew, which may have no transaction."""
    time_ms: int = 0
    """The time of the last replayed transaction, or 0 if there was none."""
    transaction_count: int = 0
    logged_zxid: int = 0
    """The zxid of the last record in the logs, which can be older than the snapshot."""
    last_log: Path | None = None
    is_last_log_truncated: bool = False


def load_data_dir(data_dir: Path, log_dir: Path | None, *, force: bool, on_progress: ProgressCallback) -> ReplayedState:
    """Load and verify the files of a stopped ZooKeeper server.

    Args:
        data_dir: ZooKeeper's `dataDir`, or its `version-2` subdirectory.
        log_dir: The same for `dataLogDir`, or `None` if the logs are in `data_dir`.
        force: Whether to ignore ZooKeeper's tree digest, and only warn if the logs appear to be incomplete. File
            checksums and the order of zxids are always verified.
        on_progress: Called regularly while a file is read.

    Raises:
        DataDirError: A file is corrupt, missing or not a ZooKeeper file.
        OSError: A file cannot be read.
    """
    data_dir = _version_dir(data_dir)
    logs_in = data_dir if log_dir is None else _version_dir(log_dir)
    snapshots, logs = _list_files(data_dir, "snapshot"), _list_files(logs_in, "log")
    if not snapshots:
        raise DataDirError(f"{data_dir} is not a ZooKeeper data directory: it has no snapshot.* file")
    if not logs_in.samefile(data_dir) and (stray_logs := _list_files(data_dir, "log")):
        _, newest_file = stray_logs[-1]
        raise DataDirError(f"{newest_file} is a transaction log outside the log directory {logs_in}")
    modified_ns = [file.stat().st_mtime_ns for _, file in logs]

    state, required_zxid, required_by = _load_newest_snapshot(snapshots, on_progress)
    snapshot_zxid = state.zxid
    first_log = max((index for index, (zxid, _) in enumerate(logs) if zxid <= snapshot_zxid), default=0)
    for first_zxid, file in logs[first_log:]:
        _replay_log(state, file, first_zxid, snapshot_zxid, on_progress)
    if logs != _list_files(logs_in, "log") or modified_ns != [file.stat().st_mtime_ns for _, file in logs]:
        raise DataDirError(f"the logs in {logs_in} changed during the import. Stop ZooKeeper first")
    if problem := _find_incomplete_logs(state, logs_in):
        if not force:
            raise DataDirError(f"{problem}. To import the data anyway, add --skip-hash-check")
        state.warnings.append(problem)
    if state.zxid < required_zxid:
        raise DataDirError(
            f"transactions are missing: {required_by} reaches zxid 0x{required_zxid:x}, but the logs in {logs_in} "
            f"end at 0x{state.zxid:x}"
        )
    _check_tree(state)
    if force:
        state.digest = None
    _check_digest(state)
    if state.digest is None and state.zxid >> EPOCH_SHIFT != snapshot_zxid >> EPOCH_SHIFT:
        state.warnings.append("the logs span several epochs: without the tree digest, a missing log can go unnoticed")
    state.epoch = max(state.zxid >> EPOCH_SHIFT, *(_read_epoch(data_dir / name) for name in _EPOCH_FILES))
    return state


def _version_dir(directory: Path) -> Path:
    return directory / VERSION_DIR if (directory / VERSION_DIR).is_dir() else directory


def _list_files(directory: Path, kind: str) -> list[tuple[int, Path]]:
    """Return the snapshots or the logs of a directory with the zxids in their names, oldest first."""
    files = []
    for file in directory.iterdir():
        # A `.tmp` file is a snapshot that the server had not yet accepted from its leader.
        if file.name.startswith(f"{kind}.") and file.suffix != ".tmp":
            match = _FILE_NAME.fullmatch(file.name)
            if match is None:
                raise DataDirError(f"{file} is not named like a ZooKeeper file. Move it out of the directory")
            files.append((int(match[2], 16), file))
    return sorted(files)


def _read_epoch(file: Path) -> int:
    """Return the number in an epoch file, or 0 for a standalone server, which has none."""
    text = read_bytes(file).strip() if file.exists() else b"0"
    if not text.isdigit() or len(text) > 9:
        raise DataDirError(f"{file} is corrupt: expected an epoch, found {text[:20]!r}")
    return int(text)


def _read_file(file: Path, check_header: Callable[[str, bytes], None]) -> bytes:
    """Return the content of a snapshot or a log. Any other file is refused before it can fill the memory."""
    with file.open("rb") as stream:
        check_header(str(file), stream.read(_START_BYTES))
    if file.stat().st_size > MAX_FILE_BYTES:
        raise DataDirError(f"{file} is larger than the limit of {MAX_FILE_BYTES >> 30} GiB")
    return file.read_bytes()


def _load_newest_snapshot(
    snapshots: list[tuple[int, Path]], on_progress: ProgressCallback
) -> tuple[ReplayedState, int, Path]:
    """Return the newest complete snapshot, the zxid that replay must reach, and the file that shows this zxid."""
    warnings: list[str] = []
    for zxid, file in reversed(snapshots):
        try:
            tree, end_zxid, digest = load_snapshot(
                str(file), _read_file(file, check_snapshot_header), partial(on_progress, file)
            )
        except IncompleteSnapshotError as error:
            warnings.append(f"{error}, so an older snapshot and more of the log were used")
            continue
        except DataDirError as error:
            raise DataDirError(f"{error}. To use an older snapshot, move this file out of the directory") from error
        state = ReplayedState(tree, file, zxid, digest if end_zxid == zxid else None, warnings)
        return state, *max(snapshots[-1], (end_zxid, file))
    _, newest_file = snapshots[-1]
    raise DataDirError(f"{newest_file} is incomplete, and there is no complete snapshot")


def _replay_log(
    state: ReplayedState, file: Path, first_zxid: int, snapshot_zxid: int, on_progress: ProgressCallback
) -> None:
    def on_end(end: LogEnd) -> None:
        state.last_log, state.is_last_log_truncated = file, end.is_truncated
        if end.is_torn:
            state.warnings.append(
                f"{file} ends with an incomplete record at byte {end.offset:,}, which was ignored, as ZooKeeper does"
            )

    # The name reveals a gap even if the file has no record.
    if first_zxid > snapshot_zxid:
        _check_order(file, state.zxid, first_zxid)
    data = _read_file(file, check_log_header)
    state.tree.current_file = str(file)
    for index, (offset, transaction) in enumerate(read_records(str(file), data, on_end)):
        if not index % _PROGRESS_INTERVAL_TRANSACTIONS:
            on_progress(file, offset, len(data))
        reader = JuteReader(transaction)
        try:
            session, _, zxid = reader.int64("session"), reader.int32("cxid"), reader.int64("zxid")
            time_ms, op = reader.int64("time"), reader.int32("type")
            if not index and zxid != first_zxid:
                raise DataDirError(f"{file} starts with zxid 0x{zxid:x}, which does not match its name")
            state.logged_zxid = zxid
            if zxid <= snapshot_zxid and not state.transaction_count:
                continue
            _check_order(file, state.zxid, zxid)
            state.tree.apply(op, reader, session, zxid, time_ms)
            if reader.remaining():
                version, digest = reader.int32("digest version"), reader.int64("digest")
                state.digest = digest if version == DIGEST_VERSION else None
            elif op != Op.ERROR:
                state.digest = None
        except JuteError as error:
            raise DataDirError(
                f"{file} does not have the format of ZooKeeper 3.8 or 3.9: in the record at byte {offset:,}, {error}"
            ) from error
        state.zxid, state.time_ms = zxid, time_ms
        state.transaction_count += 1


def _check_order(file: Path, previous: int, zxid: int) -> None:
    starts_epoch = zxid >> EPOCH_SHIFT > previous >> EPOCH_SHIFT and zxid & _COUNTER_MASK == 1
    if zxid != previous + 1 and not starts_epoch:
        problem = "transactions are missing" if zxid > previous else "transactions are out of order"
        raise DataDirError(f"{problem}: {file} continues with zxid 0x{zxid:x} after 0x{previous:x}")


def _find_incomplete_logs(state: ReplayedState, log_dir: Path) -> str:
    """Return why the newest transactions are probably missing, or an empty string.

    An intact server can show these signs too, for example a follower that has just synchronized with its leader.
    """
    if state.last_log is None:
        return (
            f"{log_dir} has no log.* file, so the newest transactions are missing. Pass ZooKeeper's dataLogDir with "
            "--data-log-dir"
        )
    if state.is_last_log_truncated:
        return f"{state.last_log} is truncated, so the newest transactions may be missing. Copy it again"
    # The snapshot's own zxid proves nothing, because the start of an epoch is not logged.
    if not state.transaction_count:
        changed_zxid = max((max(node.mzxid, node.pzxid) for node in state.tree.nodes.values()), default=0)
        if state.logged_zxid < changed_zxid:
            return (
                f"the logs in {log_dir} end at zxid 0x{state.logged_zxid:x}, before {state.snapshot}: a log is "
                "missing, or one of the files is from another ensemble"
            )
    return ""


def _check_tree(state: ReplayedState) -> None:
    """Check that replay has resolved every inconsistency of the fuzzy snapshot (see `data_tree`)."""
    tree, count = state.tree, 0
    for path, node in tree.walk():
        count += 1
        if max(node.mzxid, node.pzxid) > state.zxid:
            raise DataDirError(
                f"transactions are missing: {format_path(path)} in {state.snapshot} is newer than the logs, which end "
                f"at zxid 0x{state.zxid:x}"
            )
        if node.acl is None:
            # ZooKeeper 3.8.0 does not repair such an ACL during replay, so its later snapshots lack it too.
            raise DataDirError(
                f"{state.snapshot} lacks the ACL of {format_path(path)}. Use an older snapshot or another server"
            )
    if count != len(tree.nodes):
        raise DataDirError(f"{state.snapshot} does not match the logs: {len(tree.nodes) - count} znodes have no parent")


def _check_digest(state: ReplayedState) -> None:
    if state.digest is None or any(state.tree.digest(ascii_paths=mode) == state.digest for mode in (False, True)):
        return
    raise DataDirError(
        f"the tree from {state.snapshot} and {state.last_log} does not match ZooKeeper's digest at zxid "
        f"0x{state.zxid:x}: a log is missing, a file is from another ensemble, or this server had diverged from its "
        "leader. To import the data anyway, add --skip-hash-check"
    )
