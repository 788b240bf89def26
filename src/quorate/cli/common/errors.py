"""The CLI's exit codes, and the exceptions that print an error message and exit with them."""

from __future__ import annotations

import click

EXIT_FAILURE = 1
EXIT_OUTCOME_UNKNOWN = 3
"""A change was requested, but it is unknown whether it was made."""
EXIT_INTERRUPTED = 130
"""The user pressed Ctrl-C (128 + SIGINT, as in a shell). The requested operation may still complete."""
EXIT_UNAVAILABLE = 69
"""The cluster or a required program is unavailable (`EX_UNAVAILABLE` in sysexits.h)."""
EXIT_CORRUPT_DATA = 74
"""A node's data is corrupt (`EX_IOERR` in sysexits.h). Restarting the node will not help."""
EXIT_INVALID_CONFIG = 78
"""A node's configuration is invalid (`EX_CONFIG` in sysexits.h). Restarting the node will not help."""


class CliError(click.ClickException):
    """An expected failure of a command, printed as `Error: ...` without a traceback.

    The message should say what is wrong and how to fix it.
    """


class InvalidConfigError(CliError):
    """The configuration is invalid, so a process supervisor should not restart the command."""

    exit_code = EXIT_INVALID_CONFIG


class UnavailableError(CliError):
    """The cluster is unavailable, or a required program or library is not installed."""

    exit_code = EXIT_UNAVAILABLE


class OutcomeUnknownError(CliError):
    """A change may have been made or may still take effect, so the user should check before retrying."""

    exit_code = EXIT_OUTCOME_UNKNOWN


class CommandInterruptedError(CliError):
    """The user pressed Ctrl-C during an operation that may continue after the command exits."""

    exit_code = EXIT_INTERRUPTED
