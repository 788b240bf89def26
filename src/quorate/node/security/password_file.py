"""Loads a file of user names and passwords, with one user on each line or in the syntax of a JAAS configuration."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from quorate.node.security.bearer_tokens import CredentialFile

_JAAS_SERVER_SECTION: Final = re.compile(r"^\s*Server\s*\{", re.MULTILINE)
_JAAS_TOKEN: Final = re.compile(r'//[^\n]*|/\*.*?(?:\*/|\Z)|("(?:[^"\\\n]|\\.)*"|[^\s{};="/]+|\S)', re.DOTALL)
"""Matches a comment, or captures a quoted string, a word or a punctuation character."""
_JAAS_STRING: Final = re.compile(r'"((?:[^"\\]|\\["\\])+)"')
_JAAS_USER_PREFIX: Final = "user_"


class PasswordFile(CredentialFile):
    """A reloadable file of passwords, for mechanisms such as SASL DIGEST-MD5 that need the password itself.

    Each line is `NAME PASSWORD`, or a comment that starts with `#`. Alternatively, the file is a ZooKeeper server's
    JAAS configuration, whose `Server` section has an option `user_NAME="PASSWORD"` for each user.
    """

    def find_password(self, user: str) -> str | None:
        """Return a user's password, or None for an unknown user. As in Java, a JAAS file's last entry applies."""
        password = self._passwords.get(user)
        return None if password is None else password.decode()

    def _set_entries(self, entries: list[tuple[str, bytes]]) -> None:
        self._passwords = dict(entries)

    def _parse(self, content: bytes) -> Iterator[tuple[str, bytes]]:
        text = content.decode()
        return self._parse_jaas(text) if _JAAS_SERVER_SECTION.search(text) else self._parse_lines(text)

    def _parse_lines(self, text: str) -> Iterator[tuple[str, bytes]]:
        users: set[str] = set()
        for line_number, line in enumerate(text.split("\n"), 1):
            words = line.split()
            if not words or words[0].startswith("#"):
                continue
            if len(words) != 2:
                raise OSError(
                    f"{self._setting}: {self._path}, line {line_number}: expected NAME PASSWORD, or a JAAS file with a "
                    "Server section"
                )
            if words[0] in users:
                raise OSError(
                    f"{self._setting}: {self._path}, line {line_number}: an earlier line has the same user, and a user "
                    "can have only one password"
                )
            users.add(words[0])
            yield words[0], words[1].encode()

    def _parse_jaas(self, text: str) -> Iterator[tuple[str, bytes]]:
        tokens = [token for token in _JAAS_TOKEN.findall(text) if token]
        section = ""
        for previous, token, following in zip(["", *tokens], tokens, [*tokens[1:], ""], strict=False):
            if token in ("{", "}"):
                section = previous if token == "{" else ""
            elif token == "=" and section == "Server" and previous.strip('"').startswith(_JAAS_USER_PREFIX):
                user, quoted = previous.strip('"').removeprefix(_JAAS_USER_PREFIX), _JAAS_STRING.fullmatch(following)
                # Java would replace `${name}` by a system property. The reference must not become the password.
                if quoted is None or "${" in following:
                    raise OSError(
                        f"{self._setting}: {self._path}: the password of {user} must be a non-empty string in double "
                        'quotes, without ${...} and with no escapes other than \\" and \\\\'
                    )
                yield user, re.sub(r"\\(.)", r"\1", quoted[1]).encode()
