"""The state at one moment, read from the first change to the last while the store goes on.

Versions do not change.  While an export is held nothing is swept, so the history up to its revision stays as it is.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.store.auth_store import Accounts
from quorate.services.etcd.store.pinned_read import Pin


class Export:
    """Made by `Store.export`.  Let go of it when it is read: until then the memory of compactions is not given back."""

    def __init__(
        self, keyspace: Keyspace, accounts: Accounts, revision: int, compacted_revision: int, pin: Pin
    ) -> None:
        self._keyspace = keyspace
        self._pin = pin
        self.revision = revision
        self.compacted_revision = compacted_revision
        """-1 where nothing was ever compacted."""
        self.leases = [*keyspace.leases.values()]
        self.switch = accounts.switch
        self.users = [*accounts.users.values()]
        self.roles = [*accounts.roles.values()]

    def changes(self) -> Iterator[tuple[int, Version]]:
        """All that is remembered, in order; each with its number within its revision, counted from 0."""
        number = revision = 0
        for version in self._keyspace.remembered(0, self.compacted_revision):
            if version.mod_revision != revision:
                number, revision = 0, version.mod_revision
                if revision > self.revision:
                    return
            yield number, version
            number += 1

    def is_latest_at(self, version: Version, revision: int) -> bool:
        """Whether this is what its key was at a revision that is not compacted."""
        return self._keyspace.at(version.key, revision) is version
