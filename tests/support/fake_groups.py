"""Provides a base class for fakes of the replicated group that a frontend uses."""

from __future__ import annotations

from collections.abc import Callable

from quorate.runtime.format_version import NEWEST
from quorate.services.api import ReadInfo, ReadOptions


class FakeGroupBase:
    """Base class for fake groups whose frontends never use consistency levels or transfer leadership."""

    followers_lagging = False
    """Whether the followers have yet to apply earlier large commands."""

    def followers_caught_up(self) -> bool:
        return not self.followers_lagging

    def format(self) -> int:
        return NEWEST

    def transfer_leadership(self, reason: str) -> None:
        raise AssertionError("unexpected call to transfer_leadership()")

    def read(self, options: ReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        raise AssertionError("unexpected call to read()")

    def session_token(self) -> int:
        raise AssertionError("unexpected call to session_token()")
