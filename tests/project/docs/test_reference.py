"""Tests that the reference pages are complete. The hooks in `scripts/docs` generate most of their content."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator

import click
import griffe
import pytest

import quorate
import quorate.lab.simulation.user
import quorate.testing
from quorate.cli.main import main
from quorate.node.config.config import _KNOWN_KEYS
from quorate.node.config.security import LISTENERS
from quorate.node.config.variables import KEYS_BY_VARIABLE
from quorate.services.objects.http.common import STATUS_BY_CODE
from scripts.docs import python_api, reference
from tests.support.paths import DOCS, ROOT


def render(name: str) -> str:
    return reference.on_page_markdown((DOCS / "reference" / name).read_text(encoding="utf-8"))


def table_rows(text: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line.startswith("| `")]


# --- Python API ------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def documented() -> dict[str, griffe.Object]:
    """The documented classes and functions by import path, as mkdocstrings sees them."""
    extensions = griffe.load_extensions(python_api.PublicApi())
    package = griffe.load("quorate", search_paths=[ROOT / "src"], extensions=extensions, docstring_parser="google")
    return {path: python_api.resolve(package.modules_collection[path]) for path in python_api.documented_paths()}


@pytest.mark.integration
def test_python_api_is_complete(documented: dict[str, griffe.Object]) -> None:
    """Run the checks in one test, so that parallel workers do not each parse the package."""
    assert list(undocumented_exports(documented)) == []
    assert list(undescribed_members(documented)) == []
    assert set(undocumented_return_types(documented)) == set()
    scan = documented["quorate.Client"]["scan"]
    assert ("prefix" in scan.parameters, str(scan.returns)) == (True, "Iterator[Entry]")


def undocumented_exports(documented: dict[str, griffe.Object]) -> Iterator[str]:
    names = {item.name for item in documented.values()}
    text = "".join(item.docstring.value for item in documented.values() if item.docstring)
    for name in (*quorate.__all__, *quorate.testing.__all__, *quorate.lab.simulation.user.__all__):
        if name not in names and f"With asyncio: `{name}`" not in text:
            yield name


def undescribed_members(documented: dict[str, griffe.Object]) -> Iterator[str]:
    for path, item in documented.items():
        if item.docstring is None:
            yield path
            continue
        for name, member in python_api.public_members(item).items():
            # mkdocstrings omits a member without a docstring. An attribute is either listed by its class, or internal.
            is_field = "dataclass" in item.labels and "Attributes:" in item.docstring.value
            if is_field and member.docstring is None and f"\n    {name}: " not in item.docstring.value:
                yield f"{path}.{name}"
            if (member.is_function or "property" in member.labels) and member.docstring is None:
                yield f"{path}.{name}"


def undocumented_return_types(documented: dict[str, griffe.Object]) -> Iterator[str]:
    classes = {item.path for item in documented.values()}
    for item in documented.values():
        for member in python_api.public_members(item).values():
            if not isinstance(member, griffe.Function) or not isinstance(member.returns, griffe.Expr):
                continue
            for name in member.returns.iterate(flat=True):
                if not isinstance(name, griffe.ExprName) or not name.canonical_path.startswith("quorate."):
                    continue
                module, _, class_name = name.canonical_path.rpartition(".")
                is_class = isinstance(getattr(importlib.import_module(module), class_name), type)
                is_documented = {name.canonical_path, f"{module}.{class_name.removeprefix('Async')}"} & classes
                if is_class and not is_documented:
                    yield name.canonical_path


# --- Generated tables ------------------------------------------------------------------------------------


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
    """`tests/unit/node/monitoring/test_metrics.py` checks the node's own metrics."""
    rows = table_rows("".join(reference.etcd_metrics()))
    assert "`etcd_server_has_leader`" in [name for name, *_ in rows]
    assert all(description.endswith(".") for *_, description in rows)


def test_provisional_commands_and_settings_are_marked() -> None:
    text = render("cli.md") + render("configuration.md")
    marked = set(re.findall(rf"^#+ (.*)\n\n{re.escape(reference.PROVISIONAL)}", text, re.MULTILINE))
    assert {"quorate simulate", "quorate exercise check", "`[replication]`"} <= marked
    assert not {"quorate status", "quorate schema check", "`[limits]`"} & marked
