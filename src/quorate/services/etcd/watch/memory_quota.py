"""What watches and their calls hold: bounded for each connection, and for all of the node."""

from __future__ import annotations

from typing import Final

NODE_BYTES: Final = 256 << 20
CONNECTION_BYTES: Final = 64 << 20
"""Some 60,000 watches."""
STREAM_BYTES: Final = 2 << 10
"""Charged for a call of Watch."""
WATCH_BYTES: Final = 1 << 10
"""Charged for a watch, beside its range."""


class Account:
    """Of one connection."""

    __slots__ = ("held_bytes", "peer")

    def __init__(self, peer: str) -> None:
        self.peer: Final = peer
        self.held_bytes = 0


class Memory:
    __slots__ = ("_accounts", "_held_bytes")

    def __init__(self) -> None:
        self._accounts: dict[str, Account] = {}
        """By the client's address; of those that hold something."""
        self._held_bytes = 0

    def account(self, peer: str) -> Account:
        return self._accounts.get(peer) or Account(peer)

    def take(self, account: Account, size_bytes: int) -> bool:
        """False where that would be too much: then it is not taken."""
        if account.held_bytes + size_bytes > CONNECTION_BYTES or self._held_bytes + size_bytes > NODE_BYTES:
            return False
        if not account.held_bytes:
            self._accounts[account.peer] = account
        account.held_bytes += size_bytes
        self._held_bytes += size_bytes
        return True

    def give_back(self, account: Account, size_bytes: int) -> None:
        account.held_bytes -= size_bytes
        self._held_bytes -= size_bytes
        if not account.held_bytes:
            del self._accounts[account.peer]
