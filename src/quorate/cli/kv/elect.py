"""`quorate elect`: waits to win an election, runs a command as the leader, and terminates it if leadership is lost."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli.common.errors import UnavailableError
from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import ClusterUnreachableError, ConnectionConfig, cluster_options
from quorate.cli.kv.run_locked import (
    EXIT_CODES_HELP,
    LOCK_LOSS_HELP,
    LockedCommand,
    LockLostError,
    run_with_lock,
    task_options,
)
from quorate.common.text import escape_controls

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient, Lock

RETRY_DELAY_S: Final = 1.0
"""The delay before campaigning again, so that a command that fails immediately does not overload the cluster."""
EPILOG = f"""\b
Examples:
  quorate elect scheduler -- ./scheduler            start on every machine; only the leader runs it
  quorate elect scheduler --repeat -- ./scheduler   keep campaigning, as a long-running service

The command receives the election name in QUORATE_ELECTION and a fencing token in QUORATE_FENCING_TOKEN. The token
increases with each new leader. Leader changes are printed to standard error.

{LOCK_LOSS_HELP}
{EXIT_CODES_HELP}"""


@click.command(epilog=EPILOG)
@click.option("--repeat", is_flag=True, help="Campaign again after the command exits or leadership is lost.")
@task_options("QUORATE_ELECTION")
@cluster_options
def elect(cluster: ConnectionConfig, task: LockedCommand, repeat: bool) -> None:
    """Run a command as the elected leader of NAME.

    The other candidates wait. When the command exits or its machine fails, the next candidate becomes the leader and
    runs its command.
    """

    def create_election(store: KeyValueClient) -> Lock:
        return store.election(task.name, ttl=task.ttl_s, timeout=task.timeout_s)

    async def report_leaders(election: Any) -> None:
        async for leader in election.observe():
            log(f"{leader.value} is the leader")

    def log(text: str) -> None:
        echo(escape_controls(f"{task.name}: {text}"), err=True)

    attempts = 0
    while True:
        attempts += 1
        try:
            result = run_with_lock(cluster, task, create_election, report_leaders)
        except (LockLostError, UnavailableError) as error:
            # Failing to connect on the first attempt suggests a wrong address. Later outages are probably temporary.
            if not repeat or (attempts == 1 and isinstance(error, ClusterUnreachableError)):
                raise
            echo(error.message, err=True)
        else:
            if not repeat or result.shutdown_requested:
                result.exit()
            log(f"the command exited with code {result.code}")
        time.sleep(RETRY_DELAY_S)
