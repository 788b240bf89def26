"""Tests that the reference pages are complete. The hooks in `scripts/docs` generate most of their content."""

from __future__ import annotations

import re
from collections.abc import Iterator

import click

import quorate
from quorate.cli.main import main
from quorate.node.config.config import _KNOWN_KEYS
from quorate.node.config.security import LISTENERS
from quorate.node.config.variables import KEYS_BY_VARIABLE
from quorate.services.objects.http.common import STATUS_BY_CODE
from scripts.docs import reference
from tests.support.paths import DOCS, ROOT


def render(name: str) -> str:
    return reference.on_page_markdown((DOCS / "reference" / name).read_text(encoding="utf-8"))


def table_rows(text: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("| `")]


def all_commands(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield f"{path} {name}", subcommand
            yield from all_commands(subcommand, f"{path} {name}")


def test_every_command_and_option_is_described() -> None:
    sections = dict(section.split("\n", 1) for section in render("cli.md").split("\n### ")[1:])
    commands = dict(all_commands(main, "quorate"))
    assert sections.keys() == commands.keys()
    for path, command in commands.items():
        assert command.help, path
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                assert option.help and option.opts[0] in sections[path], (path, option.name)


def test_every_configuration_key_is_described() -> None:
    page = render("configuration.md").partition("## Environment variables")[0]
    descriptions = {row[0].split("`")[1]: row[2] for row in table_rows(page)}
    sections = set(re.findall(r"^## `\[(.*)\]`", page, re.MULTILINE))
    overrides = tuple(f"tls.{listener}" for listener in LISTENERS)
    assert descriptions.keys() | sections == {key for key in _KNOWN_KEYS if not key.startswith(overrides)}
    assert [key for key, text in descriptions.items() if not text[:1].isalpha()] == []


def test_every_environment_variable_is_listed() -> None:
    variable = re.compile(r"\bQUORATE_[A-Z0-9_]+")
    used = {name for path in (ROOT / "src").rglob("*.py") for name in variable.findall(path.read_text("utf-8"))}
    # The page gives one rule for the variables of all settings.
    assert set(variable.findall(render("configuration.md"))) - KEYS_BY_VARIABLE.keys() == used - KEYS_BY_VARIABLE.keys()


def test_every_exception_and_object_error_code_is_listed() -> None:
    page = render("errors.md")
    exported = {name: getattr(quorate, name) for name in quorate.__all__}
    exceptions = {name for name, value in exported.items() if isinstance(value, type) and issubclass(value, Exception)}
    assert set(re.findall(r"^ *- \[`(\w+)`\]", page, re.MULTILINE)) == exceptions
    assert set(re.findall(r"^\| \d+ \| `(\w+)` \| \w", page, re.MULTILINE)) == STATUS_BY_CODE.keys()


def test_etcd_metrics_are_described() -> None:
    """`tests/components/node/monitoring/test_metrics.py` checks the node's own metrics."""
    rows = table_rows("".join(reference.etcd_metrics()))
    assert "`etcd_server_has_leader`" in [name for name, *_ in rows]
    assert all(description.endswith(".") for *_, description in rows)
