"""Parts of stand-ins for the group behind a door."""

from __future__ import annotations

from collections.abc import Callable

from quorate.runtime.format_version import NEWEST
from quorate.services.api import ReadInfo, ReadOptions


class NoFreshReads:
    """Of a group whose doors do not ask for reads on levels, and can always lead."""

    are_behind = False
    """The other nodes, with large commands."""

    def followers_caught_up(self) -> bool:
        return not self.are_behind

    def format(self) -> int:
        return NEWEST

    def transfer_leadership(self, reason: str) -> None:
        raise AssertionError("not asked for")

    def read(self, options: ReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        raise AssertionError("not asked for")

    def session_token(self) -> int:
        raise AssertionError("not asked for")
