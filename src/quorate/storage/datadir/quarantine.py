"""Moves a corrupt data directory's WAL, snapshots and identity into `damaged-N/`, so that the node restarts empty.

```python
archive_dir = quarantine(disk, "log/0000000000000002.segment at offset 4096: ...")  # "damaged-1"
quarantine_at_next_start(disk, "...")  # For a running node, whose files are open.
```

The WAL, the snapshots and the identity file move to `damaged-N/`, and the reason is written to `damaged-N/WHY.txt`. The
data directory then has no state, so the node must be readmitted to the cluster and resynced from its peers.

After a crash in the middle, `Identity.load` reports the directory as corrupt, so the next startup calls `quarantine`
again and completes the move (see `atomic_rename`). Partial state, such as a WAL without its last segments or an old WAL
under a new identity, is never mistaken for complete state.

Nothing is deleted, because `quorate recover` may need the quarantined files. The caller should log their location.
"""

from __future__ import annotations

from msgspec.structs import replace

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.storage.datadir.atomic_rename import (
    CorruptRenamePlanError,
    RenamePlan,
    RenamePurpose,
    execute_plan,
    load_plan,
    next_archive_dir,
    save_plan,
    sync_directories,
)
from quorate.storage.datadir.metadata import (
    IDENTITY_FILE_NAME,
    CorruptIdentityError,
    UnfinishedRecoveryError,
    read_identity,
)
from quorate.storage.disk.api import Disk

STATE_DIRECTORIES = ("log", "snapshots")


def quarantine(disk: Disk, reason: str) -> str:
    """Durably move the data directory's state to `damaged-N/`, and return that directory's name.

    If an earlier quarantine is still pending, complete it and keep its reason.

    Raises:
        UnfinishedRecoveryError: An interrupted `quorate recover` must be completed first.
        OSError: A disk operation failed.
    """
    plan = _load_pending_plan(disk) or _new_plan(disk, reason)
    if not plan.to_archive:
        sync_directories(disk, ("", *STATE_DIRECTORIES))
        plan = replace(plan, to_archive=archive_renames(disk, STATE_DIRECTORIES, plan.archive_dir))
        save_plan(disk, plan)
    execute_plan(disk, plan)
    return plan.archive_dir


def quarantine_at_next_start(disk: Disk, reason: str) -> None:
    """Mark the data directory as corrupt, so that the next startup quarantines its state. Raises `OSError`."""
    save_plan(disk, _new_plan(disk, reason))


def _new_plan(disk: Disk, reason: str) -> RenamePlan:
    """Return a quarantine plan that does not list any files yet."""
    return RenamePlan(RenamePurpose.QUARANTINE, next_archive_dir(disk, "damaged"), reason, ())


def has_quarantined_member(disk: Disk) -> bool:
    """Return whether the state of a cluster member was ever quarantined in this data directory.

    Such a node must not present itself as one that has never been a member. A quarantine does not count if its identity
    file shows that the node had not joined a cluster yet, because nothing was lost.
    """
    return any(name.startswith("damaged-") and not _was_never_member(disk, name) for name in disk.list(""))


def _was_never_member(disk: Disk, archive_dir: str) -> bool:
    try:
        return not read_identity(disk, f"{archive_dir}/{IDENTITY_FILE_NAME}").cluster_id
    except OSError, CorruptIdentityError, UnknownFormatError:
        return False


def archive_renames(disk: Disk, directories: tuple[str, ...], archive_dir: str) -> tuple[tuple[str, str], ...]:
    """Return the (source, target) pairs that move the identity file and `directories` to `archive_dir`.

    There is one pair for each file.
    """
    paths = [f"{directory}/{name}" for directory in directories for name in disk.list(directory)]
    if disk.exists(IDENTITY_FILE_NAME):
        paths.append(IDENTITY_FILE_NAME)
    return tuple((path, f"{archive_dir}/{path}") for path in paths)


def _load_pending_plan(disk: Disk) -> RenamePlan | None:
    try:
        plan = load_plan(disk)
    except CorruptRenamePlanError:
        # The plan is unreadable. Regardless of its purpose, the caller quarantines everything with a new plan.
        return None
    if plan is not None and plan.purpose is RenamePurpose.REBUILD:
        raise UnfinishedRecoveryError(plan.archive_dir)
    return plan
