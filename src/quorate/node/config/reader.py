"""Validates TOML settings against the fields of dataclasses, and collects all errors instead of stopping at the first.

A field's metadata, usually written by a function of `quorate.services.settings`, declares its valid values:

- `low` and `high`: the range of an integer.
- `path`: the value is a path, and this text says of what.
- `choices` or `pattern`: the allowed strings. If the default is a tuple, they apply to each item of a list.
- `is_table`: the value is a table of integers, with any keys.
- `expected`: replaces the description of the valid values in an error message.
- `required`: the advice to give if a field without a default is not set.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any

from quorate.common.user_files import absolute_path


class SettingsReader:
    """Reads settings from a node's parsed TOML file, and collects all validation errors instead of raising."""

    def __init__(self, tree: Mapping[str, Any], directory: Path) -> None:
        """Create a reader that resolves relative paths against `directory`."""
        self.tree = tree
        self.problems: list[str] = []
        self.directory = directory

    def report_invalid(self, name: str, value: object, requirement: str) -> None:
        """Record that the value of a setting does not meet `requirement`."""
        formatted = json.dumps(value, default=str) if isinstance(value, str | int | float | bool | list) else str(value)
        self.problems.append(f"{name} = {formatted}: {requirement}")

    def report_missing(self, name: str, hint: str) -> None:
        """Record that a required setting is absent, with a hint on how to set it."""
        self.problems.append(f"{name} is not set: {hint}")

    def read_section(self, name: str) -> dict[str, Any] | None:
        """Return a section, which is empty if absent. Report a problem and return None if the key is not a table."""
        section = self.tree.get(name, {})
        if not isinstance(section, dict):
            self.report_invalid(name, section, f"must be a section, [{name}]")
            return None
        return section

    def read_fields[Section](self, name: str, section_type: type[Section]) -> Section | None:
        """Read a section as its dataclass declares it. Return None if it is invalid."""
        return self.read_table(name, self.read_section(name) or {}, section_type)

    def read_table[Section](self, name: str, table: Mapping[str, Any], section_type: type[Section]) -> Section | None:
        """Read `table` as the contents of the section `name`. Return None if it is invalid."""
        problem_count = len(self.problems)
        values = self.read_values(f"{name}.", table, keys_of(section_type))
        return section_type(**values) if len(self.problems) == problem_count else None

    def read_values(self, prefix: str, table: Mapping[str, Any], settings: Iterable[Field[Any]]) -> dict[str, Any]:
        """Return the values that `table` has for `settings`, and report those that are invalid or missing."""
        values: dict[str, Any] = {}
        for setting in settings:
            key, value = prefix + setting.name, table.get(setting.name)
            if value is None and setting.default is MISSING:
                self.report_missing(key, setting.metadata["required"])
            elif setting.name not in table:
                continue
            elif "path" in setting.metadata:
                values[setting.name] = self.read_path(key, value, setting.metadata["path"])
            elif expected := _unmet_expectation(setting, value):
                self.report_invalid(key, value, f"must be {setting.metadata.get('expected', expected)}")
            else:
                values[setting.name] = tuple(value) if isinstance(value, list) else value
        return values

    def read_path(self, name: str, value: object, description: str) -> Path | None:
        """Return `value` as an absolute path. Report a problem and return None if it is not a valid path."""
        if not isinstance(value, str) or not value or "\0" in value:
            self.report_invalid(name, value, f"must be the path of a {description}")
            return None
        try:
            return absolute_path(value, self.directory)
        except OSError as error:
            self.report_invalid(name, value, str(error.strerror))
            return None


def _unmet_expectation(setting: Field[Any], value: object) -> str | None:
    """Describe the values that a setting allows, or return None if `value` is one of them."""
    declared, choices = setting.metadata, setting.metadata.get("choices", ())

    def is_allowed_string(item: object) -> bool:
        if not isinstance(item, str) or (choices and item not in choices):
            return False
        return "pattern" not in declared or re.fullmatch(declared["pattern"], item) is not None

    if "low" in declared:
        is_valid = type(value) is int and declared["low"] <= value <= declared["high"]
        expected = f"an integer from {declared['low']} to {declared['high']}"
    elif "is_table" in declared:
        is_valid = isinstance(value, dict) and all(type(key) is str and type(value[key]) is int for key in value)
        expected = "a table of integers, such as { name = 30 }"
    elif isinstance(setting.default, bool):
        is_valid, expected = isinstance(value, bool), "true or false"
    elif isinstance(setting.default, tuple):
        is_valid = isinstance(value, list | tuple) and all(map(is_allowed_string, value))
        expected = f"a list of {', '.join(choices) or 'strings'}"
    else:
        is_valid, expected = is_allowed_string(value), f"one of {', '.join(choices)}" if choices else "a string"
    return None if is_valid else expected


def keys_of(section_type: Any) -> list[Field[Any]]:
    """Return the fields of a section's dataclass that are keys of the configuration file."""
    return [setting for setting in fields(section_type) if setting.metadata.get("is_key", True)]


def render_section(name: str, section: Any, defaults: Any) -> Iterator[str]:
    """Yield the TOML lines of one section, omitting the values that equal those in `defaults`."""
    if section is None or section == defaults:
        return
    yield from ("", f"[{name}]")
    for setting in keys_of(section):
        value = getattr(section, setting.name)
        if value is not None and value != getattr(defaults, setting.name, None):
            yield f"{setting.name} = {toml_value(value)}"


def toml_key(name: str) -> str:
    """Format a name as a TOML key, with quotes if it needs them."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_value(name)


def toml_value(value: int | str | Path | Collection[str]) -> str:
    """Format a value as a TOML literal."""
    if isinstance(value, Mapping):
        # The keys are sorted because `quorate doctor` compares the settings of the nodes as text.
        return "{" + ", ".join(f"{toml_key(key)} = {toml_value(value[key])}" for key in sorted(value)) + "}"
    # TOML basic strings match JSON strings, except that TOML has no surrogate pairs and requires DEL to be escaped.
    serializable = str(value) if isinstance(value, Path) else value
    return json.dumps(serializable, ensure_ascii=False).replace("\x7f", "\\u007f")
