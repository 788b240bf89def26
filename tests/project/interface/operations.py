"""Describes the documented interface for operators: commands, settings, variables, codes, conditions and metrics.

The lines contain no descriptions, and nothing that depends on the machine or on the version of click.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any

import click
import msgspec.inspect

from quorate.cli.common import errors
from quorate.cli.kv import run_locked
from quorate.cli.main import main
from quorate.node import main as node_main
from quorate.node.config.config import SETTING_KEYS, make_config
from quorate.node.config.shared_settings import declared_settings
from quorate.node.config.variables import CLIENT_VARIABLES, KEYS_BY_VARIABLE
from quorate.node.host.memory_limit import client_memory_bytes, quota_bytes
from quorate.node.monitoring.conditions import CONDITION_TYPES
from quorate.services.consul.client_agent.settings import AgentSettings
from quorate.services.registry import SERVICES
from scripts.docs import reference


def _table_rows(paragraphs: Iterator[str]) -> list[list[str]]:
    """Return the cells of the tables in a part of the generated reference, without the headers."""
    tables = [text.replace("`", "").splitlines() for text in paragraphs if text.startswith("| ")]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for lines in tables for line in lines[2:]]


# --- Commands --------------------------------------------------------------------------------------------


def commands(command: click.Command = main, path: str = "quorate") -> Iterator[str]:
    """Yield a line for each command with its arguments in order, and one for each of its visible options."""
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    yield " ".join([path, *(f"<{', '.join(_traits(argument))}>" for argument in arguments)])
    yield from sorted(
        f"{path} {'/'.join([*each.opts, *each.secondary_opts])}: {', '.join(_traits(each))}"
        for each in command.params
        if isinstance(each, click.Option) and not each.hidden
    )
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in sorted(command.list_commands(context)):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from commands(subcommand, f"{path} {name}")


def _traits(parameter: click.Parameter) -> Iterator[str]:
    yield "flag" if isinstance(parameter, click.Option) and parameter.is_flag else _type_name(parameter.type)
    if parameter.required:
        yield "required"
    if parameter.multiple or parameter.nargs == -1:
        yield "repeatable"
    if parameter.nargs > 1:
        yield f"{parameter.nargs} values"
    if default := _default(parameter):
        yield f"default {default}"
    if parameter.envvar:
        yield f"variable {parameter.envvar}"


def _type_name(kind: Any) -> str:
    if isinstance(kind, click.Choice):
        return "|".join(sorted(kind.choices))
    if isinstance(kind, click.IntRange | click.FloatRange):
        low = "" if kind.min is None else f" {'>' if kind.min_open else '>='} {kind.min}"
        high = "" if kind.max is None else f" {'<' if kind.max_open else '<='} {kind.max}"
        return ("integer" if isinstance(kind, click.IntRange) else "float") + low + high
    return f"existing {kind.name}" if isinstance(kind, click.Path) and kind.exists else str(kind.name)


def _default(parameter: click.Parameter) -> str:
    """Return a constant default, or else the rule that the help gives for one that is computed on the machine."""
    value = parameter.default  # If there is none, click has None, False or a sentinel here, depending on its version.
    if isinstance(value, str | int | float | list | tuple | PurePath) and value is not False:
        return json.dumps(value, default=PurePath.as_posix)
    if not isinstance(parameter, click.Option):
        return ""
    if isinstance(parameter.show_default, str):
        return parameter.show_default
    return "".join(re.findall(r"\[default: (.*)\]", parameter.help or ""))


def exit_codes() -> Iterator[str]:
    for scope, module in (("all commands", errors), ("lock and elect", run_locked), ("node", node_main)):
        for name, value in sorted(vars(module).items()):
            if name.startswith("EXIT_") and isinstance(value, int):
                yield f"{scope}: {name} = {value}"
    for name, value in sorted(vars(errors).items()):
        if isinstance(value, type) and issubclass(value, errors.CliError):
            yield f"all commands: {name} = {value.exit_code}"


# --- Configuration ---------------------------------------------------------------------------------------


def settings() -> Iterator[str]:
    """Yield each key with its type, its default and its valid values."""
    documented = {row[0].partition("<br>")[0]: row for row in _table_rows(reference.settings())}
    for key in sorted(SETTING_KEYS):
        heading, default, *_ = documented[re.sub(r"^tls\.\w+\.", "tls.", key)]
        traits = [heading.partition("<br>")[2].strip("*"), f"default {default.partition('<br>')[0]}"]
        metadata = declared_settings()[key][0].metadata if key in declared_settings() else {}
        traits += [f"{rule} {metadata[rule]}" for rule in ("low", "high", "choices", "pattern") if rule in metadata]
        yield f"{key}: {', '.join(traits)}"
    yield from _derived_defaults()


def _derived_defaults() -> Iterator[str]:
    """Yield the defaults that the node computes, for fixed amounts of memory instead of this machine's."""
    config = make_config({"cluster": "demo", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}})
    for name, spec in SERVICES.items():
        yield f"limits.max_request_bytes for {name}: default {spec.default_request_bytes}"
        yield f"protocol for {name}: default {spec.protocol}"
    for gib in (4, 64):
        yield f"limits.quota_bytes with {gib} GiB: default {quota_bytes(config, gib << 30)}"
        yield f"limits.memory_bytes with {gib} GiB: default {client_memory_bytes(config, gib << 30)}"


def agent_settings(section: Any = None, prefix: str = "") -> Iterator[str]:
    """Yield each key of a client agent's files with its type and its default."""
    section = section or msgspec.inspect.type_info(AgentSettings)
    for field in sorted(section.fields, key=lambda field: field.encode_name):
        key = prefix + field.encode_name
        if isinstance(field.type, msgspec.inspect.StructType):
            yield from agent_settings(field.type, f"{key}.")
            continue
        kinds = field.type.types if isinstance(field.type, msgspec.inspect.UnionType) else [field.type]
        names = "|".join(sorted(type(kind).__name__.removesuffix("Type").lower() for kind in kinds))
        default = field.default_factory() if callable(field.default_factory) else field.default
        yield f"{key}: {names}, default {json.dumps(default)}"


def variables() -> list[str]:
    return sorted([*KEYS_BY_VARIABLE, *CLIENT_VARIABLES])


# --- Errors and monitoring -------------------------------------------------------------------------------


def error_codes() -> list[str]:
    rows = _table_rows(reference.object_errors())
    return sorted(f"{code}: status {status}, {exception}" for status, code, *_, exception in rows)


def conditions() -> list[str]:
    return sorted(
        f"{each.code}: {each.severity.value}, fails [{', '.join(sorted(each.fails))}]" for each in CONDITION_TYPES
    )


def metrics() -> Iterator[str]:
    for listener, paragraphs in (("admin", reference.node_metrics()), ("etcd", reference.etcd_metrics())):
        for name, kind, labels, *_ in _table_rows(paragraphs):
            # prometheus-client defines the process metrics, and only on Linux.
            if not name.startswith("process_"):
                yield f"{listener}: {name}{{{labels}}} {kind}"
