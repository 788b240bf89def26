"""The base class of a service's configuration section, and the other inputs of a service's factory.

Reading a configuration file imports this module, so it must not import any store, frontend or network code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Self

from quorate.common.runtime.log_config import LogConfig


@dataclass(frozen=True, slots=True)
class ServiceConfig:
    """The base class of a service's section in the configuration file.

    The field names are the TOML keys, and the field docstrings are the configuration reference. A field is a string,
    a boolean or a tuple of strings with a default, or is declared with a function of `quorate.services.settings`.
    """

    def problems(self) -> Iterator[tuple[str, object, str]]:
        """Yield the dotted key, value and requirement of each setting that contradicts another one."""
        return iter(())

    def missing_settings(self) -> dict[str, str]:
        """Return the unset keys without which the service cannot run, each with a hint."""
        return {
            setting.name: setting.metadata["required"]
            for setting in fields(self)
            if setting.metadata.get("required") and getattr(self, setting.name) is None
        }

    def resolve_paths(self, directory: Path) -> Self:
        """Return the section with the relative paths inside its string settings resolved against `directory`."""
        return self

    def caller_token_file(self) -> Path | None:
        """Return the file of bearer tokens that the node loads for `ServiceContext.authenticate`, if there is one."""
        return None

    def credentials(self) -> tuple[str, ...]:
        """Return the credentials that this section asks of clients (see `common.security.required_credentials`)."""
        return ()

    def required_schemes(self) -> tuple[str, ...]:
        """Return the authentication schemes of which the service requires one from each client, if there are any."""
        return ()

    def password_file(self) -> Path | None:
        """Return the file of SASL users that the node loads for `ServiceContext.find_password`, if there is one."""
        return None


@dataclass(frozen=True, slots=True)
class ServiceContext:
    """The facts about a node that a service's factory may need in addition to its own section."""

    node: int = 0
    log: LogConfig = field(default_factory=LogConfig)
    authenticate: Callable[[str], str | None] | None = None
    """Returns the owner of a bearer token, or None for an unknown token. It is None if callers need no token."""
    find_password: Callable[[str], str | None] | None = None
    """Returns the password of a SASL user, or None for an unknown user. It is None if there is no file of users."""
    read_token: Callable[[str], str | None] = lambda key: None
    """Returns the current token of a `token_setting`, by dotted key, or None if its file is unset or unusable."""
