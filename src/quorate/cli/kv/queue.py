"""`quorate queue`: lists job queues and their jobs, and submits, retries, discards and purges jobs."""

from __future__ import annotations

import json
import sys
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import Any, Final, cast, get_args

import click
import msgspec

from quorate.cli.common.errors import CliError
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import (
    CONSUL_SCHEME,
    EXIT_CODES_HELP,
    ZOOKEEPER_SCHEME,
    Command,
    ConnectionConfig,
    cluster_options,
    require_nonempty,
    run_with_store,
)
from quorate.cli.kv.ls import format_age
from quorate.cli.kv.output import to_json
from quorate.client.async_client import AsyncClient
from quorate.client.jobs.administration import ChangeCounts, JobInfo, JobState, run_reads
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.common.docs_links import docs_help
from quorate.errors import OutcomeUnknown, QuorateError
from quorate.net.wire.job_records import FunctionRecord
from quorate.net.wire.queue_stats import QueueStats, queue_name, read_queue_roots, read_queue_stats

MAX_CELL_LENGTH: Final = 60
QUEUE_FIELDS: Final = ("name", "waiting", "delayed", "running", "dead", "workers", "oldest_age_s")
EPILOG: Final = f"""\b
Examples:
  quorate queue list
  quorate queue dead emails
  quorate queue retry emails --all
  quorate queue submit emails send_receipt '{{"order": "1001"}}'

{EXIT_CODES_HELP}""" + docs_help("guides/queue-operations.md")

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
limit_option = click.option(
    "--limit", type=click.IntRange(1, 1 << 31), default=100, show_default=True, help="Show at most this many."
)
all_option = click.option("--all", "is_all", is_flag=True, help="Select all dead letters.")
ids_argument = click.argument("job_ids", metavar="[ID]...", nargs=-1)


def queue_options(command: Command) -> Command:
    return click.argument("name", metavar="QUEUE", callback=require_nonempty)(json_option(cluster_options(command)))


@click.group(epilog=EPILOG)
def queue() -> None:
    """Inspect job queues, and submit, retry or remove jobs."""


@queue.command("list")
@click.argument("names", metavar="[QUEUE]...", nargs=-1)
@json_option
@cluster_options
def list_(cluster: ConnectionConfig, names: Sequence[str], as_json: bool) -> None:
    """List queues with their counts, workers and oldest waiting job.

    Name the queues if your role may not read all of them.
    """

    async def read(client: AsyncClient) -> list[tuple[str, QueueStats]]:
        etcd, clock = client._context.etcd, client._context.settings.wall_clock
        roots = [recipe_prefix("queues", name) for name in names] or await run_reads(etcd, read_queue_roots())
        return [
            (queue_name(root), await run_reads(etcd, read_queue_stats(root, int(clock() * 1000)))) for root in roots
        ]

    queues = _run(cluster, read)
    if as_json:
        echo(to_json({"queues": [dict(zip(QUEUE_FIELDS, (name, *stats), strict=False)) for name, stats in queues]}))
        return
    headers = ["queue", "waiting", "delayed", "running", "dead", "workers", "oldest"]
    rows = [
        [name, *map(str, stats[:5]), "-" if stats.oldest_age_s is None else format_age(stats.oldest_age_s)]
        for name, stats in queues
    ]
    echo(render_table(headers, rows, right_aligned=frozenset(headers[1:])) if rows else "no queues")


@queue.command()
@queue_options
@click.option(
    "--state", type=click.Choice(get_args(JobState)), default="waiting", show_default=True, help="The jobs to list."
)
@limit_option
def jobs(cluster: ConnectionConfig, name: str, as_json: bool, state: JobState, limit: int) -> None:
    """List the first jobs in a state, one on each line."""
    headers = ["id", "function", "attempts", "ready", "data", "error"]
    rows = [
        [job.id, job.function or "-", str(job.attempts), _time(job.ready_at), _cut(_data(job)), _cut(job.error)]
        for job in _read_jobs(cluster, name, state, limit, as_json)
    ]
    if not as_json:
        echo(render_table(headers, rows) if rows else f"no {state} jobs")


@queue.command()
@queue_options
@limit_option
def dead(cluster: ConnectionConfig, name: str, as_json: bool, limit: int) -> None:
    """Show dead letters with their time, error and traceback."""
    blocks = []
    for job in _read_jobs(cluster, name, "dead", limit, as_json):
        lines = [f"function: {job.function or '-'}", f"data:     {_data(job)}", f"attempts: {job.attempts}"]
        lines += [f"failed:   {_time(job.failed_at)}", f"error:    {job.error}", job.traceback.rstrip()]
        # Every line of a job's text is indented, so that none can pass for the next job.
        blocks.append("\n".join([job.id, *lines]).rstrip().replace("\n", "\n  "))
    if not as_json:
        echo("\n\n".join(blocks) or "no dead letters")


@queue.command()
@queue_options
@click.argument("function", callback=require_nonempty)
@click.argument("arguments", default="{}")
@click.option("--delay", type=float, default=0.0, metavar="SECONDS", help="Wait this long before the job can start.")
@click.option("--at", type=datetime.fromisoformat, metavar="TIME", help="Wait until a time such as 2030-01-31T08:00Z.")
@click.option("--priority", type=int, default=0, help="From -99 to 99. Higher priorities start first.")
@click.option("--dedup-id", metavar="ID", help="Add nothing if FUNCTION got this ID in the last five minutes.")
@click.option("--secret", is_flag=True, help="Hide the arguments in listings.")
def submit(
    cluster: ConnectionConfig, name: str, as_json: bool, function: str, arguments: str, secret: bool, **options: Any
) -> None:
    """Add a job that calls FUNCTION in a worker, and print its ID.

    ARGUMENTS is a JSON object by parameter name. This command loads no code, so only the worker checks them.
    """
    try:
        encoded = msgspec.json.encode(msgspec.json.decode(arguments, type=dict[str, msgspec.Raw]))
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"expected a JSON object ({error})", param_hint="ARGUMENTS") from error
    record = FunctionRecord(function, msgspec.Raw(encoded), 0, 0, 0, secret=secret, unchecked=True)
    job_id = _run(cluster, lambda client: client.queue(name).options(**options)._add(record), mutates=True)
    echo(to_json({"id": job_id}) if as_json else job_id)


@queue.command()
@queue_options
@click.argument("value", type=json.loads)
def put(cluster: ConnectionConfig, name: str, as_json: bool, value: Any) -> None:
    """Add a plain job whose payload is the JSON text VALUE, and print its ID."""
    job_id = _run(cluster, lambda client: client.queue(name).put(value), mutates=True)
    echo(to_json({"id": job_id}) if as_json else job_id)


@queue.command()
@queue_options
@ids_argument
@all_option
def retry(cluster: ConnectionConfig, name: str, as_json: bool, job_ids: Sequence[str], is_all: bool) -> None:
    """Return dead letters to the queue, with all their attempts."""
    _check_selection(job_ids, is_all)
    _change(cluster, name, as_json, "retried", job_ids, ["dead"] if is_all else [])


@queue.command()
@queue_options
@ids_argument
@all_option
@yes_option
def discard(
    cluster: ConnectionConfig, name: str, as_json: bool, job_ids: Sequence[str], is_all: bool, yes: bool
) -> None:
    """Delete dead letters."""
    _check_selection(job_ids, is_all)
    if is_all and not yes:
        _confirm(cluster, name, ["dead"])
    _change(cluster, name, as_json, "discarded", job_ids, ["dead"] if is_all else [])


@queue.command()
@queue_options
@click.option("--state", type=click.Choice(["waiting", "delayed"]), help="Delete only the jobs in this state.")
@yes_option
def purge(cluster: ConnectionConfig, name: str, as_json: bool, state: JobState | None, yes: bool) -> None:
    """Delete the waiting and delayed jobs, but not running ones or dead letters."""
    states: list[JobState] = [state] if state else ["delayed", "waiting"]  # Jobs move in this direction.
    if not yes:
        _confirm(cluster, name, states)
    _change(cluster, name, as_json, "purged", [], states)


def _run[R](cluster: ConnectionConfig, operation: Callable[[AsyncClient], Awaitable[R]], *, mutates: bool = False) -> R:
    if (cluster.url or "").startswith((ZOOKEEPER_SCHEME, CONSUL_SCHEME)):
        raise click.BadParameter("job queues need the etcd API", param_hint="--url")

    async def run(store: object) -> R:
        try:
            return await operation(cast(AsyncClient, store))
        except ValueError as error:
            raise click.UsageError(str(error)) from error

    return run_with_store(cluster, run, mutates=mutates, recipes=True)


def _read_jobs(cluster: ConnectionConfig, name: str, state: JobState, limit: int, as_json: bool) -> list[JobInfo]:
    """Return the first jobs in a state, or print them and return nothing if `as_json` is set."""

    async def read(client: AsyncClient) -> list[JobInfo]:
        admin = client.queue(name)
        return [*map(admin._describe, await admin._list(state, limit + 1))]

    found = _run(cluster, read)
    if as_json:
        echo(to_json({"jobs": [*map(_to_dict, found[:limit])], "more": len(found) > limit}))
    elif len(found) > limit:
        echo(f"showing only the first {limit:,}: raise --limit for more", err=True)
    return [] if as_json else found[:limit]


def _to_dict(job: JobInfo) -> dict[str, object]:
    data: dict[str, Any] = {
        name: each.isoformat() if isinstance(each, datetime) else each for name, each in job._asdict().items()
    }
    if isinstance(job.value, bytes):
        data["value_base64"] = b64encode(data.pop("value")).decode()
    else:
        data["value"] = json.loads(json.dumps(job.value), parse_constant=str)  # JSON has no NaN.
    return data


def _data(job: JobInfo) -> str:
    if job.function is not None and job.value is None:
        return "(hidden)"
    return repr(job.value) if isinstance(job.value, bytes) else json.dumps(job.value, ensure_ascii=False)


def _cut(text: str) -> str:
    return text if len(text) <= MAX_CELL_LENGTH else text[: MAX_CELL_LENGTH - 3] + "..."


def _time(time: datetime | None) -> str:
    return f"{time:%Y-%m-%dT%H:%M:%SZ}" if time else "-"


def _check_selection(job_ids: Sequence[str], is_all: bool) -> None:
    if bool(job_ids) == is_all or "" in job_ids:
        raise click.UsageError("pass either the IDs of dead letters or --all")


def _confirm(cluster: ConnectionConfig, name: str, states: Sequence[JobState]) -> None:
    if not sys.stdin.isatty():
        raise click.UsageError("this needs confirmation, but standard input is not a terminal: add --yes")
    counts = _run(cluster, lambda client: client.queue(name).counts())
    text = " and ".join(f"{getattr(counts, state):,} {state}" for state in states)
    click.confirm(f"Delete the {text} jobs of queue {name!r}?", abort=True, err=True)


def _change(
    cluster: ConnectionConfig, name: str, as_json: bool, verb: str, job_ids: Sequence[str], states: Sequence[JobState]
) -> None:
    """Retry or delete the dead letters with these IDs, and all jobs in these states. An unknown ID stops no other."""
    counts, missing, is_retry = ChangeCounts(), list[str](), verb == "retried"

    async def change(client: AsyncClient) -> None:
        admin = client.queue(name)
        try:
            for job_id in dict.fromkeys(job_ids):
                before = counts.changed
                if (job := await admin._find_dead(job_id)) is not None:
                    await admin._change([job], counts, retry=is_retry)
                if counts.changed == before:
                    missing.append(job_id)
            await admin._change_all(states, counts, retry=is_retry)
        except QuorateError as error:
            if not counts.changed:
                raise
            raise OutcomeUnknown(f"stopped after {counts.changed:,} jobs were {verb}: {error}") from error

    _run(cluster, change, mutates=True)
    result = {verb: counts.changed, "unmarked": counts.unmarked, "missing": missing}
    echo(to_json(result) if as_json else f"{counts.changed:,} {verb}")
    if counts.unmarked:
        echo(f"Warning: the quota is full, so the handles of {counts.unmarked:,} jobs cannot report this.", err=True)
    if missing:
        raise CliError(f"queue {name!r} has no dead letter {', '.join(missing)}")
