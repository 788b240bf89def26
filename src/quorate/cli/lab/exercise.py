"""`quorate exercise`: lists the exercises, writes their starter files, and checks a reader's solutions."""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path

import click

from quorate.cli.common.errors import EXIT_FAILURE, CliError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.terminal import echo
from quorate.lab.exercises.check import EXERCISES, check_solution, starter_of
from quorate.lab.exercises.solution import SolutionError
from quorate.player.page import render_page

EPILOG = """\b
Examples:
  quorate exercise list                       list the exercises
  quorate exercise start paxos-acceptor       write paxos_acceptor.py
  quorate exercise check paxos_acceptor.py    search for a run in which it fails
"""


@click.group(epilog=EPILOG, invoke_without_command=True)
@click.pass_context
def exercise(context: click.Context) -> None:
    """Write a part of a protocol, and have it checked.

    Each exercise starts from a short file with a plausible but wrong solution, and needs no cluster.
    """
    if context.invoked_subcommand is None:
        context.invoke(list_)


@exercise.command("list", epilog="\b\nExample:\n  quorate exercise list")
def list_() -> None:
    """List the exercises."""
    for name, each in EXERCISES.items():
        echo(f"{name:24}{each.title}")
    echo("\nBegin with: quorate exercise start NAME")


@exercise.command(epilog="\b\nExample:\n  quorate exercise start raft-rules")
@click.argument("name", type=click.Choice([*EXERCISES]), metavar="NAME")
def start(name: str) -> None:
    """Write a starter file into the current directory.

    An existing file is never overwritten.
    """
    file_name, source = starter_of(name)
    try:
        with open(file_name, "xb") as file:
            file.write(source)
    except FileExistsError as error:
        raise CliError(f"{file_name} already exists. To start again, rename or delete it.") from error
    echo(f"Wrote {file_name}. Read it, and then run: quorate exercise check {file_name}")


@exercise.command(epilog="\b\nExample:\n  quorate exercise check raft_rules.py")
@click.argument("file", type=UserPath(exists=True, dir_okay=False, path_type=Path))
def check(file: Path) -> None:
    """Run a solution under crashes and network faults.

    If a run fails, this command prints it, writes it to NAME.failure.html next to NAME.py, and exits with code 1.
    FILE runs with your permissions, like any Python program.
    """
    page = file.with_suffix(".failure.html")
    try:
        result = check_solution(file)
    except SolutionError as error:
        raise CliError(error.text) from error
    if result.failure is None:
        echo(f"Passed: {file} was safe and made progress in all {result.trial_count} runs of {result.exercise}.")
        return
    for number, (frame, output) in enumerate(zip(result.failure.frames, result.output, strict=True)):
        echo(f"{number:4}  {frame.sentence}")
        for line in output.splitlines():
            echo(f"      | {line}")
        if frame.violation is not None:
            explanation = textwrap.fill(f"Failed: {frame.violation.explanation}", 100)
            echo(f"\n{explanation}\n\n{frame.violation.report}\n")
    page.write_text(render_page(result.failure), encoding="utf-8")
    echo(f"Watch this run in a browser: {page.absolute().as_uri()}")
    sys.exit(EXIT_FAILURE)
