"""`quorate task`: lists, retries and cancels the scheduled tasks and dead letters of objects.

It also resumes the outbound HTTP requests of objects, and Consul's probes, which a restore pauses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import get_args

import click
import msgspec

from quorate.cli.common.admin_client import AdminRequestError, Endpoints, fetch_tasks
from quorate.cli.common.endpoints import endpoint_option, find_node, format_command
from quorate.cli.common.errors import CliError
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.member_change import check_change_response, submit_change
from quorate.objects.protocol.task_info import TaskFilter, TaskInfo

LIST_TIMEOUT_S = 10.0
MAX_PAGE_SIZE = 1_000
EPILOG = """\b
Examples:
  quorate task list --object Order/1001
  quorate task list --state failed
  quorate task retry 1766348326123-0000002a.0
  quorate task cancel 1766348326123-0000002a.0 --endpoint 10.0.0.1:4181

A task that fails permanently is kept as a dead letter, with the state `failed`, until it is retried or cancelled.
A pending task is also `failing` after three failed attempts, and `overdue` if it should have started a minute ago.
"""

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
ids_argument = click.argument("task_ids", metavar="ID...", nargs=-1, required=True)


@click.group(epilog=EPILOG)
def task() -> None:
    """Manage the tasks of objects, and resume outbound requests."""


@task.command("list", epilog=EPILOG)
@click.option("--object", "target", metavar="[CLASS/]KEY", help="List only the tasks of this object.")
@click.option("--state", type=click.Choice(get_args(TaskFilter)), help="List only tasks in this state.")
@click.option("--limit", type=click.IntRange(1), default=1_000, show_default=True, help="List at most this many.")
@click.option("--after", metavar="ID", default="", help="Continue after this task.")
@json_option
@endpoint_option
def list_(endpoints: Endpoints, target: str | None, state: str | None, limit: int, after: str, as_json: bool) -> None:
    """List the pending tasks and dead letters of all shards, oldest first."""
    filters = {"state": state or ""} | ({} if target is None else {"object": target})
    tasks, next_id = asyncio.run(list_tasks(endpoints, filters, limit, after))
    if as_json:
        _print_json({"tasks": tasks, "next": next_id})
        return
    echo(render_tasks(tasks) if tasks else "no tasks")
    if next_id is not None:
        echo(f"more tasks may follow: add --after {next_id}", err=True)


@task.command(epilog=EPILOG)
@ids_argument
@json_option
@endpoint_option
def retry(endpoints: Endpoints, task_ids: Sequence[str], as_json: bool) -> None:
    """Run dead letters again, or skip the backoff of pending tasks.

    A task keeps its Idempotency-Key, and a call still takes effect at most once.
    """
    asyncio.run(_change(endpoints, "retry", "retried", task_ids, as_json))


@task.command(epilog=EPILOG)
@ids_argument
@json_option
@endpoint_option
def cancel(endpoints: Endpoints, task_ids: Sequence[str], as_json: bool) -> None:
    """Remove pending tasks or dead letters.

    An HTTP request may already have been sent.
    """
    asyncio.run(_change(endpoints, "cancel", "cancelled", task_ids, as_json))


@task.command(
    "resume-outbound",
    epilog="""\b
Examples:
  quorate task resume-outbound
  quorate task resume-outbound --endpoint 10.0.0.1:4181

After `quorate snapshot restore` or `quorate recover`, the activities and HTTP requests of objects are kept
but not run, and Consul's HTTP and TCP checks do not run. `quorate shard recover` pauses those of the recovered
shards. `quorate status` shows how many are pending. Do not resume them in a rehearsal.
""",
)
@endpoint_option
def resume_outbound(endpoints: Endpoints) -> None:
    """Resume outbound requests after a restore or recovery.

    The original cluster may already have sent or cancelled some of the pending requests.
    """
    asyncio.run(_resume_outbound(endpoints))


async def _resume_outbound(endpoints: Endpoints) -> None:
    address, _ = await find_node(endpoints)
    status_command = format_command("status", endpoints)
    response = await submit_change(address, endpoints.credentials, "/outbound/enable", {}, status_command)
    check_change_response(response, dry_run=False, force=False, status_command=status_command)


async def list_tasks(
    endpoints: Endpoints, filters: Mapping[str, str], limit: int, after: str = ""
) -> tuple[list[TaskInfo], str | None]:
    """Return up to `limit` tasks, and the id after which more may follow. Raises `CliError`."""
    address, _ = await find_node(endpoints)
    tasks: list[TaskInfo] = []
    next_id: str | None = after
    while next_id is not None and len(tasks) < limit:
        query = {**filters, "after": next_id, "limit": min(limit - len(tasks), MAX_PAGE_SIZE)}
        try:
            page = await fetch_tasks(address, endpoints.credentials, query, LIST_TIMEOUT_S)
        except AdminRequestError as error:
            raise CliError(f"{address} cannot list tasks: {error}") from error
        tasks, next_id = tasks + page.tasks, page.next
    return tasks, next_id


async def _change(endpoints: Endpoints, action: str, outcome: str, task_ids: Sequence[str], as_json: bool) -> None:
    """Change each task, even if an earlier one is refused. The command fails if any was."""
    address, _ = await find_node(endpoints)
    list_command = format_command("task list", endpoints)
    done: list[str] = []
    problems: dict[str, str] = {}
    try:
        for task_id in task_ids:
            body = {"id": task_id}
            response = await submit_change(address, endpoints.credentials, f"/tasks/{action}", body, list_command)
            if not response.done:
                problems[task_id] = response.problem or "the node gave no reason"
                continue
            done.append(task_id)
            if not as_json:
                echo(f"{outcome} {task_id}")
    finally:
        if as_json:
            _print_json({outcome: done, "problems": problems})
    if problems:
        raise CliError("\n".join(f"cannot {action} {task_id}: {text}" for task_id, text in problems.items()))


def render_tasks(tasks: Sequence[TaskInfo]) -> str:
    headers = ("ID", "OBJECT", "STATE", "TARGET", "ATTEMPTS", "NODE", "TIME (UTC)", "ERROR")
    return render_table(headers, [_to_row(info) for info in tasks])


def _to_row(info: TaskInfo) -> tuple[str, ...]:
    times = {"started": info.started_at, "retry" if info.attempts else "due": info.due_at, "failed": info.failed_at}
    time_text = next((f"{event} {time:%Y-%m-%d %H:%M:%S}" for event, time in times.items() if time), "")
    state, node = "running" if info.is_running else info.state, "" if info.node is None else str(info.node)
    return info.id, ",".join(info.objects), state, info.target, str(info.attempts), node, time_text, info.error or ""


def _print_json(document: object) -> None:
    echo(msgspec.json.format(msgspec.json.encode(document), indent=2).decode())
