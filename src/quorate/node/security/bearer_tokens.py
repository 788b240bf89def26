"""Loads files of bearer tokens and authenticates callers that send `Authorization: Bearer TOKEN`."""

from __future__ import annotations

import hmac
import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from quorate.common.user_files import read_text
from quorate.node.security.tls_reloader import check_file_permissions

_log = logging.getLogger(__name__)


MIN_TOKEN_BYTES: Final = 16
"""The minimum token length. It also prevents a line with only a name from being accepted as a token."""
_COMMENT: Final = re.compile(rb"(?:^|\s)#.*")
"""A `#` inside a word is a part of it. Otherwise the beginning of such a token would be enough to authenticate."""


class CredentialFile(ABC):
    """A private, reloadable file of names and their secrets. Subclasses define its syntax."""

    def __init__(self, setting: str, path: Path) -> None:
        """Load the file. Raises OSError, naming `setting`, if the file is unusable."""
        self._path = path
        self._setting = setting
        self._last_error = ""
        self._set_entries(self._read())

    def refresh(self) -> str:
        """Reload the file, and return the error or an empty string.

        If the file is unusable, reject all entries, because it may have been removed to revoke them.
        """
        error_message = ""
        try:
            self._set_entries(self._read())
        except OSError as error:
            error_message = str(error)
            self._set_entries([])
        if error_message and error_message != self._last_error:
            _log.error("rejecting all entries of this file: %s", error_message)
        self._last_error = error_message
        return error_message

    def _read(self) -> list[tuple[str, bytes]]:
        try:
            content = read_text(self._path).encode()
        except OSError as error:
            raise OSError(f"{self._setting}: {self._path} cannot be read: {error.strerror}") from error
        check_file_permissions(self._setting, self._path)
        return list(self._parse(content))

    @abstractmethod
    def _set_entries(self, entries: list[tuple[str, bytes]]) -> None:
        """Replace the names and their secrets."""

    @abstractmethod
    def _parse(self, content: bytes) -> Iterator[tuple[str, bytes]]:
        """Yield each name with its secret. Raises OSError, without quoting a secret, if the syntax is invalid."""


class TokenFile(CredentialFile):
    """A reloadable file of bearer tokens, with `TOKEN` or `NAME TOKEN` on each line."""

    def __init__(self, setting: str, default_name: str, path: Path) -> None:
        """Load the file.

        Tokens without a name get `default_name`. Raises OSError, naming `setting`, if the file is unusable.
        """
        self._default_name = default_name
        super().__init__(setting, path)

    def _set_entries(self, entries: list[tuple[str, bytes]]) -> None:
        self._entries = entries

    def _parse(self, content: bytes) -> Iterator[tuple[str, bytes]]:
        owners: dict[bytes, str] = {}
        for line_number, line in enumerate(content.splitlines(), 1):
            match _COMMENT.sub(b"", line).split():
                case []:
                    continue
                case [*name, token] if len(name) < 2 and len(token) >= MIN_TOKEN_BYTES:
                    owner = name[0].decode("utf-8", "replace") if name else self._default_name
                    if owners.setdefault(token, owner) != owner:
                        raise OSError(
                            f"{self._setting}: {self._path}, line {line_number}: an earlier line has this token with "
                            "another name: give each name its own token"
                        )
                    yield owner, token
                case _:
                    raise OSError(
                        f"{self._setting}: {self._path}, line {line_number}: expected TOKEN or NAME TOKEN, where the "
                        f"token has at least {MIN_TOKEN_BYTES} random characters: generate one with openssl rand -hex "
                        "32"
                    )

    def first_token(self) -> str:
        """Return the first token in the file, or an empty string if it has none."""
        return next((token.decode() for _, token in self._entries), "")

    def authenticate(self, token: str) -> str | None:
        """Return the name of the token's owner, or None.

        Every token is compared in constant time to prevent timing attacks.
        """
        presented = token.encode("utf-8", "replace")
        names = [name for name, candidate in self._entries if hmac.compare_digest(candidate, presented)]
        return names[0] if names else None


class SingleTokenFile(CredentialFile):
    """A reloadable file with exactly one token, which the node itself uses."""

    def __init__(self, setting: str, path: Path, description: str, pattern: str) -> None:
        """Load the file. Raises OSError, naming `setting`, unless it has one token that matches `pattern`."""
        self._description = description
        self._pattern = pattern.encode()
        super().__init__(setting, path)

    def _set_entries(self, entries: list[tuple[str, bytes]]) -> None:
        self.token = entries[0][1].decode("utf-8", "replace") if entries else None
        """The token, or None while the file is unusable."""

    def _parse(self, content: bytes) -> Iterator[tuple[str, bytes]]:
        words = [word for line in content.splitlines() for word in _COMMENT.sub(b"", line).split()]
        if len(words) != 1 or not re.fullmatch(self._pattern, words[0]):
            raise OSError(f"{self._setting}: {self._path} must contain exactly one {self._description}")
        yield "", words[0]
