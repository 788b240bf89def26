"""`quorate object`: shows, edits and deletes one object, with an operator's credentials."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import IO

import click
import msgspec
from msgspec.structs import replace

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.endpoints import endpoint_option
from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserFile
from quorate.cli.common.terminal import echo
from quorate.cli.objects.session import RepairSession, parse_record, unknown_outcome
from quorate.cli.ops.task import list_tasks, render_tasks
from quorate.common.docs_links import docs_help
from quorate.common.text import escape_controls
from quorate.common.user_files import read_text
from quorate.objects.protocol.repair_messages import (
    DeleteRequest,
    ObjectRecord,
    ShowRequest,
    WriteRequest,
    WriteResponse,
    decode_exactly,
)
from quorate.objects.protocol.task_info import TaskInfo

MAX_SHOWN_TASKS = 100
EPILOG = """\b
Examples:
  quorate object show Order 17
  quorate object edit Order 17                       open the object in $EDITOR
  quorate object edit Order 17 --set cents=950 --set 'status="paid"' --revision 42
  quorate object show Order 17 | jq '.state.lines[0].count = 2' | quorate object edit Order 17 --file -
  quorate object delete Order 17 --revision 42

The access rules of the class do not apply.
""" + docs_help("guides/object-repair.md")

class_argument = click.argument("class_name", metavar="CLASS")
stored_option = click.option("--stored", is_flag=True, help="Use the stored fields, including secrets.")
revision_option = click.option(
    "--revision", type=click.IntRange(0), metavar="N", help="Fail unless the object has this revision."
)


@click.group("object", epilog=EPILOG)
def object_() -> None:
    """Show, correct or delete one object."""


@object_.command(epilog=EPILOG)
@class_argument
@click.argument("key")
@stored_option
@endpoint_option
def show(endpoints: Endpoints, class_name: str, key: str, stored: bool) -> None:
    """Print an object as JSON, with its pending tasks and dead letters.

    If its migration fails, this prints the stored fields and the error.
    """
    try:
        record = _fetch(RepairSession(endpoints), class_name, key, stored)
    except CliError as error:
        # Tasks can outlive their object, or precede it.
        if error.message.endswith("does not exist") and (tasks := _fetch_tasks(endpoints, class_name, key)):
            raise CliError(f"{error.message}, but it has tasks:\n{render_tasks(tasks)}") from error
        raise
    echo(_format(record, _fetch_tasks(endpoints, class_name, key)).decode())


@object_.command(epilog=EPILOG)
@class_argument
@click.argument("key")
@click.option("--set", "assignments", multiple=True, metavar="FIELD=JSON", help="Set a field. Can be repeated.")
@click.option("--file", type=UserFile("rb"), help="Read the edited output of `show` from a file, or from - (stdin).")
@revision_option
@stored_option
@endpoint_option
def edit(
    endpoints: Endpoints,
    class_name: str,
    key: str,
    assignments: Sequence[str],
    file: IO[bytes] | None,
    revision: int | None,
    stored: bool,
) -> None:
    """Change the fields of an object, in an editor or from a script.

    The class validates the change. It fails if the object has changed since it was shown.
    """
    session, values = RepairSession(endpoints), dict(map(_parse_assignment, assignments))
    if file is not None and (values or stored):
        raise click.UsageError("--file cannot be combined with --set or --stored")
    record = _fetch(session, class_name, key, stored) if file is None else _parse(file, class_name, key)
    if revision not in (None, record.revision):
        raise CliError(f"nothing was changed: expected revision {revision}, but found revision {record.revision}")
    if file is None and not values:
        _edit_interactively(session, record)
    else:
        _write(session, replace(record, state=record.state | values))


@object_.command(epilog=EPILOG)
@class_argument
@click.argument("key")
@revision_option
@endpoint_option
def delete(endpoints: Endpoints, class_name: str, key: str, revision: int | None) -> None:
    """Delete an object, and cancel its timers."""
    request = RepairSession(endpoints).request("delete", DeleteRequest(class_name, key, revision), WriteResponse)
    _report(asyncio.run(request), class_name, key)


def _fetch(session: RepairSession, class_name: str, key: str, stored: bool) -> ObjectRecord:
    return asyncio.run(session.request("show", ShowRequest(class_name, key, stored), ObjectRecord))


def _fetch_tasks(endpoints: Endpoints, class_name: str, key: str) -> list[TaskInfo]:
    """Return an object's first tasks. They may be on any shard, whose outage must not prevent a repair."""
    try:
        tasks, next_id = asyncio.run(list_tasks(endpoints, {"object": f"{class_name}/{key}"}, MAX_SHOWN_TASKS))
    except CliError as error:
        echo(f"the object's tasks are not shown: {error.message}", err=True)
        return []
    if next_id is not None:
        echo("more tasks may follow: use `quorate task list --object CLASS/KEY`", err=True)
    return tasks


def _write(session: RepairSession, record: ObjectRecord) -> None:
    _report(asyncio.run(session.request("write", WriteRequest([record]), WriteResponse)), record.class_name, record.key)


def _edit_interactively(session: RepairSession, record: ObjectRecord) -> None:
    if not (sys.stdin.isatty() or os.environ.get("VISUAL") or os.environ.get("EDITOR")):
        raise click.UsageError("there is no terminal for an editor: use --set or --file")
    with tempfile.NamedTemporaryFile("wb", prefix="quorate-", suffix=".json", delete=False) as file:
        file.write(_format(record) + b"\n")
    try:
        click.edit(filename=file.name)
        _write(session, _parse(Path(file.name), record.class_name, record.key))
    except BaseException:
        echo(f"Your text is kept in {file.name}.", err=True)
        raise
    Path(file.name).unlink()


def _format(record: ObjectRecord, tasks: Sequence[TaskInfo] = ()) -> bytes:
    end = b',"tasks":%b}' % msgspec.json.encode(tasks) if tasks else b"}"
    return msgspec.json.format(record.to_line().removesuffix(b"}") + end, indent=2)


def _parse(source: Path | IO[bytes], class_name: str, key: str) -> ObjectRecord:
    from quorate.objects.model.base import to_url_name

    try:
        record = parse_record(read_text(source).encode())
    except ValueError as error:
        raise CliError(f"expected a document like that of `quorate object show`: {error}") from error
    if (to_url_name(record.class_name), record.key) != (to_url_name(class_name), key):
        raise CliError(f"the document is for {record.class_name} {record.key!r}, not for {class_name} {key!r}")
    return record


def _parse_assignment(text: str) -> tuple[str, object]:
    name, _, value = text.partition("=")
    try:
        return name, decode_exactly(value)
    except msgspec.DecodeError as error:
        advice = f"""expected FIELD=JSON; a string needs quotes, as in '{name}="{value}"'"""
        raise click.BadParameter(advice, param_hint="--set") from error


def _report(response: WriteResponse, class_name: str, key: str) -> None:
    [result], name = response.results, f"{class_name} {key!r}"
    if result.outcome == "unknown":
        raise unknown_outcome(result.problem)
    if result.problem:
        raise CliError(f"{name} was not changed: {escape_controls(result.problem)}")
    if result.revision:
        echo(f"{name}: {result.outcome}, revision {result.revision}")
    else:
        echo(f"{name}: {'deleted' if result.outcome == 'deleted' else 'does not exist'}")
