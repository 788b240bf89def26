"""`quorate compile`: compiles the performance-critical modules to machine code with mypyc."""

from __future__ import annotations

import time

import click

from quorate.cli.common.errors import CliError, UnavailableError
from quorate.cli.common.terminal import echo
from quorate.common.compilation.build import CompilationError, MissingToolsError, build
from quorate.common.compilation.finder import NODE, SIMULATOR, BuildState, build_state

EPILOG = """\b
Examples:
  quorate compile              takes one to two minutes on two cores, unless the build is up to date
  quorate compile --check      show whether nodes will use compiled modules
  quorate compile --simulator  compile more modules, only for `quorate simulate`; takes a few minutes

\b
Requires a C compiler, the Python headers and mypy:
  pip install 'mypy[mypyc]>=2.0'

Nodes use the compiled modules from their next start. If the source changes, they run the Python source until you
compile again.

\b
Exit codes:
  0   nodes will run compiled modules
  1   nodes will run the Python source
  69  nodes will run the Python source, because a build tool is missing
"""


FALLBACK_NOTICE = "Nodes will run the Python source, which is slower but behaves the same."


@click.command("compile", epilog=EPILOG)
@click.option("--check", is_flag=True, help="Only report whether nodes will use compiled modules.")
@click.option("--simulator", is_flag=True, help="Compile for `quorate simulate` instead of for nodes.")
def compile_(check: bool, simulator: bool) -> None:
    """Compile hot modules for about 50% more throughput."""
    target = SIMULATOR if simulator else NODE
    state = build_state(target)
    if check:
        echo(f"{'the simulator runs' if simulator else 'nodes run'} {state.value}")
        raise SystemExit(state is not BuildState.CURRENT)
    if state is BuildState.CURRENT:
        return
    duration = "a few minutes" if simulator else "one to two minutes on two cores"
    echo(f"Compiling the performance-critical modules, which takes {duration} ...")
    notice = "Simulations will be slower, but give the same results." if simulator else FALLBACK_NOTICE
    started_s = time.monotonic()
    try:
        build(target)
    except MissingToolsError as error:
        raise UnavailableError(f"{error}\n{notice}") from error
    except (CompilationError, OSError) as error:
        raise CliError(f"{error}\n{notice}") from error
    echo(f"Compiled in {time.monotonic() - started_s:.0f} s.")
