"""`quorate compile`: translate the busiest modules to machine code."""

from __future__ import annotations

import time

import click

from quorate.cli.common.errors import CommandError, Unavailable
from quorate.compilation.build import CannotCompile, MissingTools, build
from quorate.compilation.finder import State, state

EPILOG = """\b
Examples:
  quorate compile            takes about half a minute; does nothing where it is done already
  quorate compile --check    what will nodes run?

Needs a C compiler, Python's header files, and mypy:  pip install 'mypy[mypyc]>=2.0'

Nodes use it from their next start on. After a change of the source they run that as it is, until it
is compiled again.

\b
Exit codes:
  0   nodes run compiled modules
  1   they run the source
  69  they run the source, because something has to be installed first
"""


SLOWER = "Nodes run the source as it is: slower, and as good."


@click.command("compile", epilog=EPILOG)
@click.option("--check", is_flag=True, help="Change nothing, only say what nodes run.")
def compile_(check: bool) -> None:
    """Translate the busiest modules to machine code: nodes then do about half as much again."""
    found = state()
    if check:
        click.echo(f"nodes run {found.value}")
        raise SystemExit(found is not State.CURRENT)
    if found is State.CURRENT:
        return
    click.echo("Compiling the busiest modules, about half a minute ...")
    began_s = time.monotonic()
    try:
        build()
    except MissingTools as error:
        raise Unavailable(f"{error}\n{SLOWER}") from error
    except (CannotCompile, OSError) as error:
        raise CommandError(f"{error}\n{SLOWER}") from error
    click.echo(f"Compiled in {time.monotonic() - began_s:.0f} s.")
