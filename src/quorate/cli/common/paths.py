"""Parameter types that expand `~`, which a shell leaves alone in `--option=~/file`, in quotes and in variables."""

from __future__ import annotations

from typing import Any

import click

from quorate.common.user_files import expand_home


class UserPath(click.Path):
    """A `click.Path` that may start with `~`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expand(value), param, ctx)


class UserFile(click.File):
    """A `click.File` that may start with `~`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expand(value), param, ctx)


def _expand(value: Any) -> Any:
    try:
        return expand_home(value) if isinstance(value, str) else value
    except OSError as error:
        raise click.BadParameter(f"{error.filename}: {error.strerror}") from error
