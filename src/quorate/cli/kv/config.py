"""`quorate config`: shows and sets the values of a live configuration, and checks their JSON types."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, cast

import click

from quorate.cli.common.errors import CliError
from quorate.cli.common.terminal import echo
from quorate.cli.kv.connect import (
    CONSUL_SCHEME,
    EXIT_CODES_HELP,
    ZOOKEEPER_SCHEME,
    ConnectionConfig,
    cluster_options,
    require_nonempty,
    run_with_store,
)
from quorate.cli.kv.output import encode_key, escape_line, to_json, write_line
from quorate.client.shared.json_values import decode_json
from quorate.common.docs_links import docs_help
from quorate.common.text import escape_controls

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient
    from quorate.client.kv.keys import AsyncKVClient

EPILOG: Final = f"""\b
Examples:
  quorate config show shop
  quorate config set shop rollout 50
  quorate config set shop banner '"Sale!"'     a JSON string has double quotes
  quorate config set shop low 10 high 20       change both atomically

{EXIT_CODES_HELP}""" + docs_help("guides/live-configuration.md")


@click.group(epilog=EPILOG)
def config() -> None:
    """Show and set the values of a live configuration."""


@config.command(epilog=EPILOG)
@click.argument("name", callback=require_nonempty)
@click.argument("setting", required=False)
@click.option("--json", "json_", is_flag=True, help="Print one JSON object with the values by name.")
@cluster_options
def show(cluster: ConnectionConfig, name: str, setting: str | None, json_: bool) -> None:
    """Print the stored settings of the configuration NAME, or the value of one SETTING.

    Defaults belong to the applications, and are not shown.
    """
    prefix = _prefix(cluster, name)

    async def read(store: KeyValueClient) -> dict[str, bytes]:
        if setting is None:
            return {entry.key.removeprefix(prefix): entry.value async for entry in store.scan(prefix)}
        if (entry := await store.get(prefix + setting)) is None:
            raise CliError(f"config {name!r} has no stored setting {setting!r}")
        return {setting: entry.value}

    stored = run_with_store(cluster, read)
    values: dict[str, Any] = {}
    for each, data in stored.items():
        try:
            values[each] = decode_json(data)
        except ValueError as error:
            problem = f"{each!r} is not valid JSON ({error}): repair it with `quorate config set`."
            if json_:
                raise CliError(problem) from None
            echo(f"Warning: {problem}", err=True)
    if json_:
        write_line(to_json(values))
        return
    if not stored:
        echo(f"config {name!r} has no stored settings", err=True)
    for each, data in stored.items():
        text = escape_controls(json.dumps(values[each], ensure_ascii=False)) if each in values else escape_line(data)
        write_line(f"{escape_line(encode_key(each))} = {text}" if setting is None else text)


# Unknown options are arguments, so that a negative number needs no `--`.
@config.command("set", epilog=EPILOG, context_settings={"ignore_unknown_options": True})
@click.argument("name", callback=require_nonempty)
@click.argument("pairs", nargs=-1, required=True, metavar="SETTING VALUE [SETTING VALUE]...")
@click.option("--force", is_flag=True, help="Store values as given, even if they are not JSON or change their type.")
@cluster_options
def set_(cluster: ConnectionConfig, name: str, pairs: tuple[str, ...], force: bool) -> None:
    """Change settings of the configuration NAME atomically.

    Each VALUE must be JSON, and have the type of the stored value: null, boolean, number, string, array or object. This
    command cannot run the applications' validators.
    """
    if option := next((each for each in (name, *pairs[::2]) if each.startswith("--")), None):
        raise click.NoSuchOption(option)
    if len(pairs) % 2 or not all(pairs[::2]):
        raise click.UsageError("expected a SETTING and a VALUE for each change")
    prefix = _prefix(cluster, name)
    changes = {setting: encode_key(value) for setting, value in zip(pairs[::2], pairs[1::2], strict=True)}
    for setting, data in changes.items():
        try:
            decode_json(data)
        except ValueError as error:
            problem = f"the value of {setting!r} is not valid JSON ({error})"
            if not force:
                raise CliError(
                    f"nothing was written: {problem}. Write true, false, null, a number, or a string in double quotes, "
                    "as in '\"text\"'. --force stores it anyway."
                ) from None
            echo(f"Warning: {problem}. Running processes ignore it, and starting ones raise an error.", err=True)

    async def write(store: KeyValueClient) -> None:
        async with cast("AsyncKVClient", store).transaction() as transaction:
            for setting, data in changes.items():
                entry = None if force else await transaction.get(prefix + setting)
                if entry is not None and (stored_type := _json_type(entry.value)) not in (None, _json_type(data)):
                    raise CliError(
                        f"nothing was written: {setting!r} is {stored_type}, but the new value is {_json_type(data)}. "
                        "To change its type, pass --force."
                    )
                transaction.put(prefix + setting, data)

    run_with_store(cluster, write, mutates=True)


def _prefix(cluster: ConnectionConfig, name: str) -> str:
    from quorate.client.recipes.wait_queue import recipe_prefix

    if (cluster.url or "").startswith((ZOOKEEPER_SCHEME, CONSUL_SCHEME)):
        raise click.BadParameter("live configuration needs the etcd API", param_hint="--url")
    try:
        return recipe_prefix("config", name).decode()
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="NAME") from None


def _json_type(data: bytes) -> str | None:
    """Return the JSON type of a value for a message, or `None` if it is not JSON."""
    try:
        value = decode_json(data)
    except ValueError:
        return None
    names = {type(None): "null", bool: "a boolean", str: "a string", list: "an array", dict: "an object"}
    return names.get(type(value), "a number")
