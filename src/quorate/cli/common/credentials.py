"""As whom a command speaks to a cluster: certificates and tokens, from options, variables, or the cluster's folder."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click
from click.core import ParameterSource

from quorate.cli.common.discovery import DATA, tokens_in
from quorate.cli.common.errors import CommandError

if TYPE_CHECKING:
    import ssl

TOKEN: Final = "QUORATE_ADMIN_TOKEN"
"""QUORATE_FENCING_TOKEN is another thing: what `quorate lock` gives to its command."""
_FILE: Final = click.Path(exists=True, dir_okay=False)

Command = TypeVar("Command", bound=Callable[..., Any])


def certificate_options(command: Command) -> Command:
    """Gives a command the arguments `ca`, `cert` and `key_file`."""
    for name, argument, what in (
        ("key", "key_file", "Its key, if that is in another file."),
        ("cert", "cert", "Your own certificate; uses TLS."),
        ("ca", "ca", "Who signs the servers' certificates; uses TLS."),
    ):
        variable = f"QUORATE_{name.upper()}"
        option = click.option(
            f"--{name}", argument, type=_FILE, metavar="FILE", envvar=variable, show_envvar=True, help=what
        )
        command = option(command)
    return command


token_option = click.option(
    "--token-file",
    type=_FILE,
    metavar="FILE",
    envvar="QUORATE_ADMIN_TOKEN_FILE",
    show_envvar=True,
    help=f"An operator's or observer's token, if you have no certificate.  [default: that of ./{DATA}]",
)


@dataclass(frozen=True, slots=True)
class Access:
    """To admin listeners."""

    tls: ssl.SSLContext | None = None
    """None: they are spoken to in the clear."""
    looks: str = ""
    """The token for what only looks.  An observer's will do: while a node is down, others can listen in its place."""
    changes: str = ""
    """The token for everything else."""
    is_local: bool = False
    """The tokens are of a cluster on this machine, and no other machine gets them."""
    options: str = ""
    """What to add to a command for the same access."""

    @classmethod
    def of_folder(cls, folder: Path) -> Access:
        """To the cluster that `quorate up` runs there."""
        looks, changes = tokens_in(folder)
        return cls(None, looks, changes, is_local=True)

    @classmethod
    def choose(cls, ca: str | None, cert: str | None, key: str | None, token_file: str | None) -> Access:
        """Raises CommandError."""
        token = _read_token(Path(token_file)) if token_file else os.environ.get(TOKEN, "")
        if not (ca or cert or token):
            return cls.of_folder(DATA)
        source = click.get_current_context().get_parameter_source
        options = [
            f" {option} {shlex.quote(value)}"
            for option, argument, value in (
                ("--ca", "ca", ca),
                ("--cert", "cert", cert),
                ("--key", "key_file", key),
                ("--token-file", "token_file", token_file),
            )
            if value and source(argument) is ParameterSource.COMMANDLINE
        ]
        return cls(_tls(ca, cert, key) if ca or cert else None, token, token, options="".join(options))


def _read_token(file: Path) -> str:
    """The first, from a file as nodes read it too.  Raises CommandError."""
    for line in file.read_text(errors="replace").splitlines():
        if words := line.partition("#")[0].split():
            return words[-1]
    raise CommandError(f"{file} holds no token")


def _tls(ca: str | None, cert: str | None, key: str | None) -> ssl.SSLContext:
    """Raises CommandError."""
    import ssl

    from quorate.client.shared.config import ClientOptions, tls_context

    options: ClientOptions = {}
    if ca:
        options["ca"] = ca
    if cert:
        options["cert"] = cert
    if key:
        options["key"] = key
    try:
        return tls_context(options)
    except ssl.SSLError as error:
        raise CommandError(
            f"--ca, --cert and --key must be PEM files, and the key that of the certificate ({error.reason})"
        ) from error
