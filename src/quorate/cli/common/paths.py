"""Converts the paths and lists in options and arguments.

A shell does not expand `~` in `--option=~/file`, in quotes, or in a variable that a service manager sets.
"""

from __future__ import annotations

from typing import Any

import click

from quorate.common.text import split_list
from quorate.common.user_files import expand_home


class UserPath(click.Path):
    """A `click.Path` that may start with `~`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expand(value), param, ctx)


class UserFile(click.File):
    """A `click.File` that may start with `~`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expand(value), param, ctx)


def split_arguments(context: click.Context, argument: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Split a variadic argument at commas too, so that `a, b` means `a b`. An empty value is left to the command."""
    return tuple(item for value in values for item in split_list(value) or [value])


def _expand(value: Any) -> Any:
    try:
        return expand_home(value) if isinstance(value, str) else value
    except OSError as error:
        raise click.BadParameter(f"{error.filename}: {error.strerror}") from error
