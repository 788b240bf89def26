"""`quorate twophase`: lists, recovers and resolves the transactions of a `TransactionManager`."""

from __future__ import annotations

import json
import pkgutil
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, cast

import click

from quorate.cli.common.errors import CliError, InvalidConfigError, UnavailableError
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import (
    CONSUL_SCHEME,
    ZOOKEEPER_SCHEME,
    Command,
    ConnectionConfig,
    cluster_options,
    require_nonempty,
    run_with_store,
)
from quorate.common.docs_links import docs_help
from quorate.errors import CannotStart, Unavailable

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient
    from quorate.client.async_client import AsyncClient
    from quorate.client.twophase.in_doubt import Action, InDoubt, Survey
    from quorate.client.twophase.manager import Participants
    from quorate.client.twophase.runtime import Runtime

ADVICE: Final = MappingProxyType(
    {
        "undecided": "its process has a lease, but has not decided. `quorate twophase recover` aborts it after a wait.",
        "committing": "the decision is to commit. `quorate twophase recover` finishes it, or says why it cannot.",
        "aborting": "it can no longer commit. `quorate twophase recover` rolls it back, or says why it cannot.",
        "missing_branch": "it has committed, but a database has lost or hidden its branch. This needs an operator.",
        "other_log": "it began before a restore, or on another cluster. Decide it with `quorate twophase resolve`.",
    }
)
EPILOG: Final = """\b
Examples:
  export QUORATE_PARTICIPANTS='stock=postgresql+psycopg://... payments=mysql+pymysql://...'
  quorate twophase list shop --json       for monitoring
  quorate twophase recover shop           when no application is running
  quorate twophase resolve shop ID commit

\b
Exit codes: 0 success; 1 transactions are in doubt, or the action was refused; 2 invalid arguments;
69 the cluster or a participant is unavailable; 78 a name or a database is wrong.
""" + docs_help("operations/transactions-in-doubt.md")


@click.group(epilog=EPILOG)
def twophase() -> None:
    """Inspect and finish transactions across SQL databases.

    These commands connect to the databases themselves, because the cluster has no credentials.
    """


def _manager_options(command: Command) -> Command:
    participants = click.option(
        "--participant",
        "-p",
        "participants",
        multiple=True,
        required=True,
        metavar="NAME=URL",
        envvar="QUORATE_PARTICIPANTS",
        show_envvar=True,
        help="A participant's SQLAlchemy URL, or MODULE:ATTRIBUTE of an engine or a Participant. Repeat it for each. "
        "The variable takes a list with spaces, and keeps passwords out of the process list.",
    )
    return click.argument("name", callback=require_nonempty)(participants(cluster_options(command)))


@twophase.command()
@click.argument("dialect", type=click.Choice(["postgresql", "mysql", "mariadb"]))
def sql(dialect: str) -> None:
    """Print the SQL that creates the manager's table, for a migration."""
    from quorate.client.twophase.schema import create_table_sql

    echo(create_table_sql(dialect), nl=False)


@twophase.command("list", epilog=EPILOG)
@click.option(
    "--older-than",
    type=click.FloatRange(0),
    default=0,
    metavar="SECONDS",
    help="Omit younger transactions. For an alert, 30 leaves time for automatic recovery.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@_manager_options
def list_(cluster: ConnectionConfig, name: str, participants: Sequence[str], older_than: float, as_json: bool) -> None:
    """List the transactions in doubt of the managers called NAME, with their age and reason."""
    import asyncio

    from quorate.client.twophase.in_doubt import survey

    async def list_lasting(runtime: Runtime) -> Survey:
        first = await survey(runtime)
        if not first.transactions:
            return first
        await asyncio.sleep(1)  # Every healthy transaction is in doubt for a moment.
        return await _survey_again(runtime, [each for each in first.transactions if each.age >= older_than])

    _report(_run(cluster, name, participants, list_lasting), as_json)


@twophase.command(epilog=EPILOG)
@click.option(
    "--timeout",
    type=click.FloatRange(0),
    default=30,
    show_default=True,
    metavar="SECONDS",
    help="How long to keep trying.",
)
@click.option("--watch", is_flag=True, help="Keep running, like the recovery in an application.")
@_manager_options
def recover(cluster: ConnectionConfig, name: str, participants: Sequence[str], timeout: float, watch: bool) -> None:
    """Finish the transactions in doubt of the managers called NAME, and list those that remain.

    This is always safe, also while applications are running.
    """
    import asyncio
    import logging

    from quorate.client.twophase.in_doubt import survey
    from quorate.client.twophase.runtime import INTERVAL_S, LOG

    async def run_rounds(runtime: Runtime) -> Survey:
        found, loop = await survey(runtime), asyncio.get_running_loop()
        deadline_s = loop.time() + timeout
        if any(isinstance(error, CannotStart) for error in found.failures.values()):
            return found
        if watch:
            echo(f"Recovering the transactions of {name!r}. Press Ctrl-C to stop.", err=True)
            runtime.start_recovery()
            await asyncio.Event().wait()
        if found.transactions:
            echo(f"Transactions in doubt: {len(found.transactions)}. Trying for up to {timeout:g} s.", err=True)
        while True:
            failures = await runtime.recover_once()
            found = await _survey_again(runtime, found.transactions)
            if not any(each.prepared and each.reason != "other_log" for each in found.transactions):
                return found
            if loop.time() >= deadline_s:
                return found._replace(failures=failures | found.failures)
            await asyncio.sleep(INTERVAL_S)

    logging.basicConfig(format="%(asctime)s %(message)s")
    LOG.setLevel(logging.INFO)
    _report(_run(cluster, name, participants, run_rounds), as_json=False)


@twophase.command(epilog=EPILOG)
@_manager_options
@click.argument("transaction", metavar="ID")
@click.argument("action", type=click.Choice(["commit", "rollback", "forget"]))
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def resolve(
    cluster: ConnectionConfig, name: str, participants: Sequence[str], transaction: str, action: Action, yes: bool
) -> None:
    """Decide one transaction that recovery cannot finish.

    `commit` and `rollback` finish its prepared branches. `forget` deletes the record of a transaction with a missing
    branch, after you have repaired the data. An action that contradicts the decision log or a marker is refused.
    """
    from quorate.client.twophase import in_doubt

    if not yes and sys.stdin.isatty():
        found = _run(cluster, name, participants, in_doubt.survey)
        if matching := [each for each in found.transactions if each.id == transaction]:
            echo(_render(matching), err=True)
            click.confirm(f"A wrong choice cannot be undone. Run {action}?", abort=True, err=True)
    _run(cluster, name, participants, lambda runtime: in_doubt.resolve(runtime, transaction, action))
    echo(f"resolved {transaction}: {action}")


async def _survey_again(runtime: Runtime, earlier: Sequence[InDoubt]) -> Survey:
    from quorate.client.twophase.in_doubt import survey

    found, ids = await survey(runtime), {each.id for each in earlier}
    return found._replace(transactions=[each for each in found.transactions if each.id in ids])


def _report(found: Survey, as_json: bool) -> None:
    """Print a survey, and exit with its code. An incomplete survey is never a success."""
    from quorate.client.twophase.protocol import describe

    errors = {name: describe(error) for name, error in found.failures.items()}
    errors |= dict.fromkeys(found.omitted, "it was not checked: add it with --participant")
    if as_json:
        echo(json.dumps({"transactions": [*map(asdict, found.transactions)], "errors": errors}, indent=2))
    elif found.transactions or not errors:
        echo(_render(found.transactions) if found.transactions else "No transaction is in doubt.")
    if errors:
        is_wrong = found.omitted or any(isinstance(error, CannotStart) for error in found.failures.values())
        error_type = InvalidConfigError if is_wrong else UnavailableError
        raise error_type("\n".join(f"{name}: {message}" for name, message in errors.items()))
    if found.transactions:
        raise CliError(f"transactions in doubt: {len(found.transactions)}")


def _render(transactions: Sequence[InDoubt]) -> str:
    rows = [
        [
            each.id,
            f"{each.age:.0f} s",
            each.reason,
            *(",".join(names) or "-" for names in (each.prepared, each.committed, each.recorded)),
            each.owner or "-",
        ]
        for each in transactions
    ]
    table = render_table(["id", "age", "reason", "prepared", "committed", "recorded", "owner"], rows)
    reasons = sorted({each.reason for each in transactions})
    return "\n".join([table, "", *(f"{reason}: {ADVICE[reason]}" for reason in reasons)])


def _run[R](
    cluster: ConnectionConfig, name: str, specifications: Sequence[str], operation: Callable[[Runtime], Awaitable[R]]
) -> R:
    from quorate.client.async_client import DEFAULT_TTL_S
    from quorate.client.twophase.runtime import Runtime

    if (cluster.url or "").startswith((ZOOKEEPER_SCHEME, CONSUL_SCHEME)):
        raise click.BadParameter("the decision log needs the etcd API", param_hint="--url")
    loaded = [_load_participant(each.removesuffix(",")) for each in specifications if each != ","]
    members = [member for each in loaded for member in each.for_recovery]
    if len({member.name for member in members}) < len(members):
        raise click.BadParameter("a name occurs twice", param_hint="--participant")

    async def run(store: KeyValueClient) -> R:
        runtime = Runtime(cast("AsyncClient", store)._context, name, members, DEFAULT_TTL_S, may_create=False)
        try:
            return await operation(runtime)
        except CannotStart as error:
            raise InvalidConfigError(str(error)) from error
        except Unavailable as error:
            if not store.server:
                raise
            raise UnavailableError(str(error)) from error
        finally:
            await runtime.close()
            for each in loaded:
                await each.close()

    return run_with_store(cluster, run, recipes=True)


def _load_participant(specification: str) -> Participants:
    """Parse one `--participant`. No error repeats the URL, which contains a password."""
    import inspect

    from quorate.client.twophase.manager import Participants

    name, _, target = specification.partition("=")
    if not name.isidentifier() or not re.fullmatch(r"[\w+]+://.*|[\w.]+:[\w.]+", target):
        raise click.BadParameter("expected NAME=URL or NAME=MODULE:ATTRIBUTE", param_hint="--participant")
    try:
        if "://" in target:
            value = _create_engine(target)
        else:
            sys.path.append("")
            value = pkgutil.resolve_name(target)
        is_async = hasattr(value, "sync_engine") or inspect.iscoroutinefunction(getattr(value, "begin", None))
        return Participants({name: value}, is_async=is_async, only_recovers=True)
    except ImportError as error:
        hint = ": install it with `pip install 'quorate-cluster[sql]'` and your driver" if "://" in target else ""
        raise UnavailableError(f"{name}: {error}{hint}") from error
    except (AttributeError, CannotStart, TypeError, ValueError) as error:
        raise click.BadParameter(f"{name}: {error}", param_hint="--participant") from error


def _create_engine(text: str) -> object:
    from sqlalchemy import create_engine, make_url
    from sqlalchemy.exc import ArgumentError
    from sqlalchemy.ext.asyncio import create_async_engine

    if re.search(r"://[^:]*:[^@]*@[^=]*@", text):  # SQLAlchemy would take a part of the password for the host.
        raise ValueError("write @ in a password as %40")
    try:
        url = make_url(text)
        return create_async_engine(url) if url.get_dialect().is_async else create_engine(url)
    except ArgumentError, ValueError:
        raise ValueError("expected a URL such as postgresql+psycopg://USER:PASSWORD@HOST/DATABASE") from None
