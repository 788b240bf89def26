"""Entry point of the `quorate` command, which imports and runs the requested subcommand.

Each subcommand has its own module, which is imported only when needed. This keeps startup fast: `quorate status` does
not import the server code that `quorate node` needs.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from types import MappingProxyType
from typing import Any

import click

from quorate._version import __version__
from quorate.cli.common.errors import EXIT_INTERRUPTED, CliError
from quorate.cli.common.terminal import remember_inputs, without_passwords
from quorate.common.platforms import IS_POSIX, NEEDS_POSIX
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.common.text import escape_controls

SECTIONS = MappingProxyType(
    {
        "Use a cluster": {
            "get": "Print the value of a key.",
            "put": "Write a key.",
            "delete": "Delete a key.",
            "ls": "List keys.",
            "watch": "Print changes to keys until interrupted.",
            "config": "Show and set the values of a live configuration.",
            "lock": "Run a command while holding the lock NAME.",
            "unlock": "Release a lock that another client holds.",
            "elect": "Run a command as the elected leader of NAME.",
            "worker": "Run background jobs with the functions of Python modules.",
            "queue": "Inspect job queues, and submit, retry or remove jobs.",
        },
        "Run a cluster": {
            "up": "Run a durable cluster on this machine until Ctrl-C.",
            "serve": "Serve the classes in FILE as replicated objects.",
            "node": "Run one node in the foreground.",
            "agent": "Run a Consul client agent on an application host.",
            "compile": "Compile hot modules for about 50% more throughput.",
        },
        "Administer a cluster": {
            "status": "Show the nodes and health of a running cluster.",
            "doctor": "Check a cluster for problems, or whether a node can be stopped.",
            "console": "Print a link to the cluster's web console.",
            "member": "List and change the members of a running cluster.",
            "leader": "List leaders, or transfer leadership to another node.",
            "service": "List, enable and disable the services of a cluster.",
            "shard": "List the shards of replicated objects, reshard, move replicas, and recover shards.",
            "schema": "Check object code against the stored data, list schemas, and roll back.",
            "object": "Show, correct or delete one object.",
            "task": "Manage the tasks of objects, and resume outbound requests.",
            "twophase": "Inspect and finish transactions across SQL databases.",
            "certs": "Prepare hosts, and create and revoke certificates.",
            "auth": "Limit each application to its own keys, locks and queues.",
        },
        "Back up and recover": {
            "snapshot": "Save, inspect and restore backups.",
            "export": "Export objects as JSON Lines.",
            "import": "Import objects from the JSON Lines of an export.",
            "recover": "Create a one-node cluster from a survivor after quorum loss.",
            "wal": "Inspect a node's write-ahead log.",
        },
        "Learn": {
            "lab": "Watch and break Paxos, Raft, ZAB and more in the browser.",
            "demo": "Show one idea of distributed systems in a simulated run.",
            "exercise": "Write a part of a protocol, and have it checked.",
            "docs": "Print a page of the documentation, as Markdown.",
        },
        "Test": {
            "simulate": "Test simulated clusters under faults and check every history.",
            "check-history": "Check whether a history of operations is linearizable.",
            "compare": "Benchmark Raft, Paxos and ZAB against each other.",
            "availability": "Compute the exact availability of several quorum systems.",
        },
    }
)
"""Maps each help heading to its commands and their summaries, in display order.

A summary repeats the first sentence of the command's help, because importing all commands would take half a second.
"""
COMMANDS = tuple(name for names in SECTIONS.values() for name in names)
LAB_COMMANDS = (*SECTIONS["Learn"], *SECTIONS["Test"])
WINDOWS_COMMANDS = ("get", "put", "delete", "ls", "watch", "config", "unlock", "lab", "docs")
"""The commands that also run on Windows. The others only show their help there."""

_SUBPACKAGES = MappingProxyType(
    {
        **dict.fromkeys(COMMANDS, "ops"),
        **dict.fromkeys(SECTIONS["Use a cluster"], "kv"),
        **dict.fromkeys(LAB_COMMANDS, "lab"),
        **dict.fromkeys(("up", "serve", "node", "agent", "schema"), "run"),
        "doctor": "doctor",
        "twophase": "kv",
        **dict.fromkeys(("object", "export", "import"), "objects"),
    }
)
"""Maps each command to the subpackage of `quorate.cli` that contains its module."""


def _add_summaries(command: click.Command) -> None:
    """Set the summary of a command and of its subcommands."""
    # Click wraps an explicit summary, but cuts off a derived one.
    command.short_help = command.get_short_help_str(limit=sys.maxsize)
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            _add_summaries(subcommand)


@contextmanager
def _printable_errors() -> Iterator[None]:
    """Clean the message of an error that click will print. It may repeat a client's text, or any argument."""
    try:
        yield
    except click.ClickException as error:
        error.message = escape_controls(without_passwords(error.message), keep="\n\t")  # type: ignore[misc]
        raise


class LazyGroup(click.Group):
    """A click group that imports a command's module only when the command is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*COMMANDS]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        # A name ends with an underscore if it would be a keyword, or shadow a builtin.
        name = f"{cmd_name}_" if cmd_name in ("import", "object") else cmd_name.replace("-", "_")
        module = importlib.import_module(f"quorate.cli.{_SUBPACKAGES[cmd_name]}.{name}")
        command = getattr(module, "compile_" if name == "compile" else name)
        assert isinstance(command, click.Command)
        _add_summaries(command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a command name, suggesting a close match if it is misspelled, and WSL if it cannot run here.

        Click cannot suggest a match itself, because the commands are not registered with the group.
        """
        is_unknown = not ctx.resilient_parsing and args[0] not in COMMANDS
        if is_unknown and (suggestions := get_close_matches(args[0], COMMANDS, 1)):
            ctx.fail(f"No such command '{args[0]}'. Did you mean '{suggestions[0]}'?")
        if not (IS_POSIX or ctx.resilient_parsing) and args[0] in COMMANDS and args[0] not in WINDOWS_COMMANDS:
            options = args[: args.index("--")] if "--" in args else args
            if not any(name in options for name in ctx.help_option_names):
                raise CliError(f"`quorate {args[0]}` {NEEDS_POSIX}")
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        remember_inputs(ctx, args)
        with _printable_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, reporting file errors and unknown file formats without a traceback."""
        with _printable_errors():
            return self._invoke(ctx)

    def _invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(EXIT_INTERRUPTED)
        except UnknownFormatError as error:
            raise CliError(str(error)) from error
        except OSError as error:
            if error.filename is None:
                raise
            raise CliError(f"cannot use {error.filename}: {error.strerror}") from error

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for heading, summaries in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([*summaries.items()])


EPILOG = """\b
Getting started:
  quorate up                      start a local three-node cluster
  quorate put greeting hello      write a key (in another terminal)
  quorate get greeting            read the key
  quorate lock backup -- CMD      run CMD on one machine at a time
  quorate COMMAND --help          show help and examples for a command
"""


@click.command(cls=LazyGroup, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="quorate")
def main() -> None:
    """A durable, replicated coordination service that etcd, ZooKeeper and Consul clients use unmodified."""
