"""The `quorate` command: finds the module of the command asked for and runs it.

Each command is a module of this package, imported only when it is called, so that
`quorate status` does not wait for what `quorate node` needs.
"""

from __future__ import annotations

import importlib
from difflib import get_close_matches
from types import MappingProxyType
from typing import Any

import click

from quorate._version import __version__
from quorate.cli.common.errors import EXIT_INTERRUPTED, CommandError
from quorate.runtime.format_version import UnknownFormat

SECTIONS = MappingProxyType(
    {
        "Use a cluster": ("get", "put", "delete", "ls", "watch", "lock", "unlock", "elect"),
        "Run a cluster": (
            "up",
            "serve",
            "status",
            "console",
            "node",
            "member",
            "leader",
            "snapshot",
            "recover",
            "outbound",
            "log",
            "certs",
            "compile",
        ),
        "Laboratory": ("simulate", "check", "compare", "availability"),
    }
)
"""Heading -> commands, in the order in which help shows them."""
COMMANDS = tuple(name for names in SECTIONS.values() for name in names)

_PACKAGES = MappingProxyType(
    {
        **dict.fromkeys(("get", "put", "delete", "ls", "watch", "lock", "unlock", "elect"), "kv"),
        **dict.fromkeys(("up", "serve", "node"), "run"),
        **dict.fromkeys(
            ("status", "console", "member", "leader", "snapshot", "recover", "outbound", "log", "certs", "compile"),
            "ops",
        ),
        **dict.fromkeys(("simulate", "check", "compare", "availability"), "lab"),
    }
)
"""Maps each command to the subpackage of `quorate.cli` that contains its module."""


class LazyGroup(click.Group):
    """A group whose commands are imported when they are asked for."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*COMMANDS]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module = importlib.import_module(f"quorate.cli.{_PACKAGES[cmd_name]}.{cmd_name}")
        # `compile` is a function of Python's.
        command = getattr(module, f"{cmd_name}_" if cmd_name == "compile" else cmd_name)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """With a suggestion: click knows the names of no command that is not imported."""
        if not ctx.resilient_parsing and (close := get_close_matches(args[0], COMMANDS, 1)) and close[0] != args[0]:
            ctx.fail(f"No such command '{args[0]}'. Did you mean '{close[0]}'?")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """A file that cannot be used, or is of another release, is no bug of ours, whichever command meets it."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(EXIT_INTERRUPTED)
        except UnknownFormat as error:
            raise CommandError(str(error)) from error
        except OSError as error:
            if error.filename is None:
                raise
            raise CommandError(f"cannot use {error.filename}: {error.strerror}") from error

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = formatter.width - 6 - max(map(len, COMMANDS))
        for heading, names in SECTIONS.items():
            with formatter.section(heading):
                commands = [(name, self.get_command(ctx, name)) for name in names]
                formatter.write_dl([(name, command.get_short_help_str(width)) for name, command in commands if command])


EPILOG = """\b
Start here:
  quorate up                      a cluster of three nodes on this machine
  quorate put greeting hello      in another terminal; quorate get greeting
  quorate lock backup -- CMD      run CMD on one machine at a time
  quorate COMMAND --help          each command explains itself, with examples
"""


@click.command(cls=LazyGroup, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="quorate")
def main() -> None:
    """A durable, replicated coordination service that etcd and ZooKeeper clients use unmodified."""
