"""The `--bump-revision` option of `snapshot restore` and `recover`, which advances revisions past any lost writes."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from typing import Any

import click

from quorate.node.config.config import MAX_REVISION_BUMP
from quorate.node.revision_bump import BumpToClock, RevisionBump
from quorate.services.registry import SERVICES


def revision_bump_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the revision bump options to a command, which receives them as `revision_bump`."""

    @click.option(
        "--bump-revision",
        "revision_bump",
        type=click.IntRange(0, MAX_REVISION_BUMP),
        metavar="N",
        help="Advance revisions and zxids by N, which must exceed the lost writes and the jumps of all later restores. "
        "Use 0 only if no write was lost: it keeps etcd's history and ZooKeeper's sessions.  "
        "[default: advance them to the time in microseconds]",
    )
    @click.option(
        "--mark-compacted",
        is_flag=True,
        help="Mark the new etcd revision as compacted, as in etcdutl. Always on unless --bump-revision is 0.",
    )
    @functools.wraps(command)
    def with_options(revision_bump: int | None, mark_compacted: bool, **kwargs: Any) -> None:
        if mark_compacted and revision_bump == 0:
            raise click.UsageError("--mark-compacted needs a --bump-revision greater than 0")
        bump = BumpToClock(time.time_ns() // 1_000_000) if revision_bump is None else revision_bump
        command(revision_bump=bump, **kwargs)

    return with_options


def describe_bump(services: tuple[str, ...], revision_bump: RevisionBump) -> str:
    """Return what the bump means for the clients of these services, as a paragraph followed by an empty line."""
    if not services:
        return ""
    if not revision_bump:
        return (
            "Revisions were not advanced, except those of objects if the cluster had been restored or recovered "
            "before. If a write was lost, fencing tokens repeat and clients stay stale.\n\n"
        )
    lines = "".join(f"- {SERVICES[name].title}: {SERVICES[name].restore_effect}\n" for name in services)
    if isinstance(revision_bump, BumpToClock):
        return f"Revisions were advanced to {revision_bump.revision}, so fencing tokens keep growing.\n{lines}\n"
    return (
        f"Revisions were advanced by {revision_bump:,}.\n{lines}"
        "Fencing tokens can repeat if clients have used a restore or a recovery, even of one shard, that is newer than "
        "this data.\nIn that case, repeat this command without --bump-revision.\n\n"
    )
