"""`quorate lock`: runs a command while holding a distributed lock, and terminates the command if the lock is lost."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, Final

import click

from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import ConnectionConfig, cluster_options
from quorate.cli.kv.run_locked import EXIT_CODES_HELP, LOCK_LOSS_HELP, LockedCommand, run_with_lock, task_options
from quorate.common.text import escape_controls

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Lock

REPORT_HOLDER_DELAY_S: Final = 1.0
EPILOG = f"""\b
Examples:
  quorate lock backup -- ./backup.sh --full
  quorate lock backup --timeout 0 -- ./backup.sh       run only if the lock is free
  quorate lock migration -- sh -c './migrate --fence "$QUORATE_FENCING_TOKEN"'

The command receives the lock name in QUORATE_LOCK and a fencing token in QUORATE_FENCING_TOKEN. The token increases
with each new holder, so a storage system can reject writes with a lower token than it has already seen.

{LOCK_LOSS_HELP}
{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@task_options("QUORATE_LOCK")
@cluster_options
def lock(cluster: ConnectionConfig, task: LockedCommand) -> None:
    """Run a command while holding the lock NAME.

    Waiters acquire the lock in FIFO order. With a zookeeper:// URL, the lock is compatible with kazoo's lock at the
    path NAME.
    """

    async def report_holders(pending_lock: Lock) -> None:
        await asyncio.sleep(REPORT_HOLDER_DELAY_S)
        if sys.stderr.isatty():
            for holder in await pending_lock.holders():
                echo(escape_controls(f"waiting for {task.name}: held by {holder.owner}"), err=True)

    run_with_lock(
        cluster, task, lambda store: store.lock(task.name, ttl=task.ttl_s, timeout=task.timeout_s), report_holders
    ).exit()
