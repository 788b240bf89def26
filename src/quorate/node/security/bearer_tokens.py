"""Files of tokens, by which callers say who they are: `Authorization: Bearer TOKEN`."""

from __future__ import annotations

import hmac
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from quorate.node.security.tls_reloader import refuse_readable

_log = logging.getLogger(__name__)


LEAST_BYTES: Final = 16
"""Of a token.  A name that stands alone in a line, because its token was forgotten, must not become one."""


class Tokens:
    """The tokens of a file: one in each line, with the holder's name before it or without."""

    def __init__(self, setting: str, holder: str, path: Path) -> None:
        """`holder`: the name of those who have none in the file.  Raises OSError that names the setting."""
        self._path = path
        self._setting = setting
        self._holder = holder
        self._problem = ""
        self._known = list(self._read())

    def refresh(self) -> None:
        """A file that cannot be used lets nobody in: it may have been taken away for that."""
        problem = ""
        try:
            self._known = list(self._read())
        except OSError as error:
            problem = str(error)
            self._known = []
        if problem and problem != self._problem:
            _log.error("nobody is let in by a token: %s", problem)
        self._problem = problem

    def _read(self) -> Iterator[tuple[str, bytes]]:
        try:
            lines = self._path.read_bytes().splitlines()
        except OSError as error:
            raise OSError(f"{self._setting}: {self._path} cannot be read: {error.strerror}") from error
        refuse_readable(self._setting, self._path)
        for number, line in enumerate(lines, 1):
            match line.partition(b"#")[0].split():
                case []:
                    continue
                case [*name, token] if len(name) < 2 and len(token) >= LEAST_BYTES:
                    yield name[0].decode("utf-8", "replace") if name else self._holder, token
                case _:
                    raise OSError(
                        f"{self._setting}: {self._path}, line {number}: expected TOKEN or NAME TOKEN, and "
                        f"of a token at least {LEAST_BYTES} characters that nobody can guess: openssl rand -hex 32"
                    )

    def holder_of(self, token: str) -> str | None:
        """All are compared, and in full: the time tells nothing."""
        given = token.encode("utf-8", "replace")
        found = self.find(lambda known: hmac.compare_digest(known, given))
        return None if found is None else found[0]

    def find(self, proves: Callable[[bytes], bool]) -> tuple[str, bytes] | None:
        """(holder's name, token) of the first for which `proves` says yes; it is asked of each."""
        found = [held for held in self._known if proves(held[1])]
        return found[0] if found else None
