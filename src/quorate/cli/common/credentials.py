"""Loads the CLI's TLS certificates and admin tokens from options, the environment or the local cluster."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from quorate.cli.common.discovery import DEFAULT_DATA_DIR, local_cluster_dir, read_tokens
from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserPath
from quorate.common.user_files import read_text

if TYPE_CHECKING:
    import ssl

TOKEN_ENV_VAR: Final = "QUORATE_ADMIN_TOKEN"
"""Not to be confused with `QUORATE_FENCING_TOKEN`, which `quorate lock` passes to its child process."""
_EXISTING_FILE: Final = UserPath(exists=True, dir_okay=False)


def certificate_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the TLS options to a command, which receives them as `ca`, `cert` and `key_file`."""
    for name, argument, help_text in (
        ("key", "key_file", "Private key for --cert, if it is in a separate file."),
        ("cert", "cert", "Client certificate. Enables TLS."),
        ("ca", "ca", "CA certificate used to verify the servers. Enables TLS."),
    ):
        env_var = f"QUORATE_{name.upper()}"
        option = click.option(
            f"--{name}", argument, type=_EXISTING_FILE, metavar="FILE", envvar=env_var, show_envvar=True, help=help_text
        )
        command = option(command)
    return command


token_option = click.option(
    "--token-file",
    type=_EXISTING_FILE,
    metavar="FILE",
    envvar="QUORATE_ADMIN_TOKEN_FILE",
    show_envvar=True,
    help="File with an operator or observer token, used instead of a certificate.  [default: the token in "
    f"./{DEFAULT_DATA_DIR} or ./NAME-data]",
)


@dataclass(frozen=True, slots=True)
class Credentials:
    """The TLS context and bearer tokens with which a CLI command authenticates to the nodes' admin API."""

    tls: ssl.SSLContext | None = None
    """`None` means that connections use plaintext."""
    read_token: str = ""
    """The token for read-only requests. An observer token is enough, and limits the harm if another process listens on
    the port of a node that is down.
    """
    write_token: str = ""
    """The token for changes, and for the reads that expose stored values: backups and tasks."""
    is_local: bool = False
    """Whether the tokens belong to a local cluster. Such tokens are sent only to loopback addresses."""
    cli_flags: str = ""
    """The command-line options that reproduce these credentials, for use in suggested commands."""
    cert_file: Path | None = None
    ca_file: Path | None = None
    """The files from which `tls` was built."""

    @classmethod
    def from_directory(cls, directory: Path) -> Credentials:
        """Return the credentials for the cluster that `quorate up` runs in `directory`."""
        read_token, write_token = read_tokens(directory)
        return cls(None, read_token, write_token, is_local=True)

    @classmethod
    def from_options(cls, ca: str | None, cert: str | None, key: str | None, token_file: str | None) -> Credentials:
        """Build credentials from the options and the environment, falling back to the local cluster's tokens.

        Raises:
            CliError: A certificate, key or token file is invalid.
        """
        token = load_token(Path(token_file)) if token_file else os.environ.get(TOKEN_ENV_VAR, "")
        if not (ca or cert or token):
            return cls.from_directory(local_cluster_dir())
        source = click.get_current_context().get_parameter_source
        flags = [
            f" {option} {shlex.quote(value)}"
            for option, argument, value in (
                ("--ca", "ca", ca),
                ("--cert", "cert", cert),
                ("--key", "key_file", key),
                ("--token-file", "token_file", token_file),
            )
            if value and source(argument) is ParameterSource.COMMANDLINE
        ]
        return cls(
            create_tls_context(ca, cert, key) if ca or cert else None,
            token,
            token,
            cli_flags="".join(flags),
            cert_file=Path(cert) if cert else None,
            ca_file=Path(ca) if ca else None,
        )


def load_token(file: Path) -> str:
    """Return the first token in a file that has the format of a node's token file, or raise `CliError` or `OSError`."""
    for line in read_text(file).splitlines():
        if words := re.sub(r"(?:^|\s)#.*", "", line).split():
            return words[-1]
    raise CliError(f"{file} contains no token")


def create_tls_context(ca: str | None, cert: str | None, key: str | None) -> ssl.SSLContext:
    """Create a client TLS context, or raise `CliError` if the files are invalid."""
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
        raise CliError(
            f"--ca, --cert and --key must be PEM files, and the key must match the certificate ({error.reason})"
        ) from error
