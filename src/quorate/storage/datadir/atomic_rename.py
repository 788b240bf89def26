"""Renames a set of files as one crash-safe operation, in order to archive or replace a data directory's state.

No order of individual renames is safe. If the WAL is moved file by file, the segments that remain after a crash can
look like a shorter but valid WAL, and a power loss may preserve any subset of the renames that were not synced.

The whole plan is therefore first written durably to `unfinished.json`. While that file exists, `Identity.load` rejects
the directory. `execute_plan` performs the renames and then removes the file. It is idempotent, and is called again
after a crash.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import StrEnum
from typing import Final

import msgspec

from quorate.common.runtime import format_version
from quorate.storage.checksum import crc32c
from quorate.storage.disk.api import Disk, File

PLAN_FILE_NAME: Final = "unfinished.json"
REASON_FILE_NAME: Final = "WHY.txt"
CONVERSION_ARCHIVE_PREFIX: Final = "before-upgrade"
"""Starts the `archive_dir` of a rebuild that converts an old directory, which the node itself finishes."""


class CorruptRenamePlanError(Exception):
    """The rename plan in `unfinished.json` is malformed or fails its checksum."""


class RenamePurpose(StrEnum):
    """The operation for which a data directory's files are renamed together: a quarantine or a rebuild."""

    QUARANTINE = "quarantine"
    REBUILD = "rebuild"


class RenamePlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The renames in a data directory that must all take effect despite a crash, as saved in `unfinished.json`.

    Each pair is the (source, target) path of a file, relative to the data directory.
    """

    purpose: RenamePurpose
    archive_dir: str
    """The directory that receives the old files, and a `WHY.txt` that contains the reason."""
    reason: str
    to_archive: tuple[tuple[str, str], ...]
    to_install: tuple[tuple[str, str], ...] = ()
    """The new files that replace the old ones. They are moved only after the renames in `to_archive` are durable."""


def load_plan(disk: Disk) -> RenamePlan | None:
    """Return the saved plan that has not been completed, or `None` if there is none.

    Raises `CorruptRenamePlanError`, `UnknownFormatError` or `OSError`.
    """
    if not disk.exists(PLAN_FILE_NAME):
        return None
    try:
        content = verify_checksum(disk.read(PLAN_FILE_NAME), "moves")
    except ValueError as error:
        raise CorruptRenamePlanError(f"{PLAN_FILE_NAME} is corrupt: {error}") from error
    try:
        return msgspec.json.decode(content, type=RenamePlan)
    except msgspec.DecodeError as error:
        raise format_version.undecodable_error(PLAN_FILE_NAME, error) from error


def save_plan(disk: Disk, plan: RenamePlan) -> None:
    """Save the plan durably. This is the commit point: once it returns, the renames will eventually happen.

    No file has been moved if it raises `OSError`.
    """
    replace_file(disk, PLAN_FILE_NAME, encode_with_checksum(plan, "moves"))


def execute_plan(disk: Disk, plan: RenamePlan) -> None:
    """Perform the remaining renames of a saved plan, then delete the plan.

    After an `OSError`, call it again to retry.
    """
    # A process that was killed may have renamed the plan file into place without syncing the directory.
    disk.sync_directory("")
    _rename_all(disk, plan.to_archive)
    if plan.to_install:
        # From now on, a file at an old path is a new file. A retry after a crash must not archive it.
        save_plan(disk, msgspec.structs.replace(plan, to_archive=()))
        _rename_all(disk, plan.to_install)
    disk.make_directory(plan.archive_dir)
    replace_file(disk, f"{plan.archive_dir}/{REASON_FILE_NAME}", plan.reason.rstrip().encode() + b"\n")
    disk.remove(PLAN_FILE_NAME)
    disk.sync_directory("")


def encode_with_checksum(content: object, key: str) -> bytes:
    """Encode `content` as a human-readable JSON document that holds it under `key`, next to its CRC-32C."""
    encoded = msgspec.json.encode(content)
    return msgspec.json.format(msgspec.json.encode({"crc32c": crc32c(encoded), key: msgspec.Raw(encoded)})) + b"\n"


def verify_checksum(data: bytes, key: str) -> bytes:
    """Verify a document from `encode_with_checksum`, and return the JSON under `key`.

    The content's fields are not interpreted, so the caller can distinguish an unknown format from corruption.

    Raises:
        ValueError: The document is malformed or the checksum does not match.
    """
    try:
        document = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
        # Re-encode the content, because the checksum does not cover whitespace.
        content = msgspec.json.encode(msgspec.json.decode(document[key]))
        stored_crc = msgspec.json.decode(document["crc32c"], type=int)
    except (msgspec.DecodeError, KeyError) as error:
        raise ValueError(str(error)) from error
    if crc32c(content) != stored_crc:
        raise ValueError("checksum mismatch (was the file edited?)")
    return content


def replace_file(disk: Disk, path: str, data: bytes) -> None:
    """Replace a small file atomically and durably: a crash leaves the old or the new content. Raises `OSError`."""
    partial_path = f"{path}.partial"
    with _overwrite(disk, partial_path, data) as file:
        file.sync()
    disk.rename(partial_path, path)
    disk.sync_directory(_parent_dir(path))


async def write_partial_async(disk: Disk, path: str, data: bytes) -> str:
    """Write and sync a temporary file without blocking the event loop, and return its path.

    This is the first half of `replace_file`. The caller renames the file to `path`.
    """
    # Use a different temporary file than `replace_file`, which may run during the sync and fail after truncating it.
    partial_path = f"{path}.background.partial"
    with _overwrite(disk, partial_path, data) as file:
        await file.sync_async()
    return partial_path


@contextmanager
def _overwrite(disk: Disk, path: str, data: bytes) -> Iterator[File]:
    with closing(disk.open(path, create=True)) as file:
        file.truncate(0)
        file.write_at(0, data)
        yield file


def sync_directories(disk: Disk, directories: tuple[str, ...]) -> None:
    """Sync the directories that exist, so that a power loss cannot undo an earlier process's removals or renames."""
    for directory in directories:
        if disk.exists(directory):
            disk.sync_directory(directory)


def next_archive_dir(disk: Disk, prefix: str) -> str:
    """Return the name `prefix-N`, where N is one more than the highest number in use."""
    suffixes = [name.removeprefix(f"{prefix}-") for name in disk.list("") if name.startswith(f"{prefix}-")]
    return f"{prefix}-{1 + max((int(number) for number in suffixes if number.isdecimal()), default=0)}"


def _rename_all(disk: Disk, pairs: tuple[tuple[str, str], ...]) -> None:
    """Rename each source that still exists to its target, and make the renames durable."""
    source_dirs = dict.fromkeys(_parent_dir(source) for source, _ in pairs)
    target_dirs = dict.fromkeys(_parent_dir(target) for _, target in pairs)
    for directory in target_dirs:
        if directory:
            disk.make_directory(directory)
    for source, target in pairs:
        if disk.exists(source):
            disk.rename(source, target)
    # Sync the target directories first: a file's new name must be durable before the loss of its old name is.
    for directory in (*target_dirs, *(directory for directory in source_dirs if directory not in target_dirs)):
        if disk.exists(directory):
            disk.sync_directory(directory)


def _parent_dir(path: str) -> str:
    return path.rpartition("/")[0]
