"""`quorate lock`: run a command on one machine at a time."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, Final

import click

from quorate.cli.kv.connect import Cluster, cluster_options
from quorate.cli.kv.run_locked import EXIT_CODES, PROMISE, Task, run_while_held, task_options

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Held

PATIENCE_S: Final = 1.0
EPILOG = f"""\b
Examples:
  quorate lock backup -- ./backup.sh --full
  quorate lock backup --timeout 0 -- ./backup.sh       only if nobody else runs it now
  quorate lock migration -- sh -c './migrate --fence "$QUORATE_FENCING_TOKEN"'

The command finds the lock's name in QUORATE_LOCK, and in QUORATE_FENCING_TOKEN a number that grows from holder to
holder: whoever stores what it writes can refuse a lower one than it has seen.

{PROMISE}
{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@task_options("QUORATE_LOCK")
@cluster_options
def lock(cluster: Cluster, task: Task) -> None:
    """Run a command while this machine holds the lock NAME.

    Others wait in line.  With a zookeeper:// URL it is the lock that kazoo takes at the path NAME.
    """

    async def wait(held: Held) -> None:
        await asyncio.sleep(PATIENCE_S)
        if sys.stderr.isatty():
            for holder in await held.holders():
                click.echo(f"waiting for {task.name}: {holder.owner} has it", err=True)

    run_while_held(
        cluster, task, lambda store: store.lock(task.name, ttl=task.ttl_s, timeout=task.timeout_s), wait
    ).leave()
