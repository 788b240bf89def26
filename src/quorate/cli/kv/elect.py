"""`quorate elect`: run a command on the machine that is elected."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli.common.errors import Unavailable
from quorate.cli.kv.connect import Cluster, NoAnswer, cluster_options
from quorate.cli.kv.run_locked import EXIT_CODES, PROMISE, Lost, Task, run_while_held, task_options

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Held, Store

PAUSE_S: Final = 1.0
"""Before it stands again: a command that fails at once must not keep the cluster busy."""
EPILOG = f"""\b
Examples:
  quorate elect scheduler -- ./scheduler                 on each machine; one of them runs it
  quorate elect scheduler --repeat -- ./scheduler        the same for ever, as a service

The command finds the election's name in QUORATE_ELECTION, and in QUORATE_FENCING_TOKEN the number of its term, which
grows from leader to leader.  The error output says who leads.

{PROMISE}
{EXIT_CODES}"""


@click.command(epilog=EPILOG)
@click.option("--repeat", is_flag=True, help="When the command has ended, or the leadership was lost, stand again.")
@task_options("QUORATE_ELECTION")
@cluster_options
def elect(cluster: Cluster, task: Task, repeat: bool) -> None:
    """Run a command when this machine is elected leader of NAME.

    The others stand by: when the command ends, or its machine fails, the next one runs it.
    """

    def stand(store: Store) -> Held:
        return store.election(task.name, ttl=task.ttl_s, timeout=task.timeout_s)

    async def wait(held: Any) -> None:
        async for leader in held.observe():
            say(f"{leader.value} leads")

    def say(text: str) -> None:
        click.echo(f"{task.name}: {text}", err=True)

    terms = 0
    while True:
        terms += 1
        try:
            ended = run_while_held(cluster, task, stand, wait)
        except (Lost, Unavailable) as error:
            # A cluster that was never there is a mistake in the command; one that is away comes back.
            if not repeat or (terms == 1 and isinstance(error, NoAnswer)):
                raise
            click.echo(error.message, err=True)
        else:
            if not repeat or ended.told_to_end:
                ended.leave()
            say(f"the command has ended, with exit code {ended.code}")
        time.sleep(PAUSE_S)
