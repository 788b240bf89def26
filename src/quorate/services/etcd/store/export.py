"""A point-in-time view of the whole store, which backups and hashes read while writes continue.

Versions are immutable, and the compactor frees none while an export exists. The history up to the export's revision
therefore does not change.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.store.auth_store import AuthStore
from quorate.services.etcd.store.pinned_read import RevisionPin


class StoreExport:
    """A view of the etcd store's history, leases, users and roles at one revision, for backups and hashes.

    Drop all references to it after use, because it prevents compaction from freeing memory.
    """

    def __init__(
        self, keyspace: Keyspace, auth_store: AuthStore, revision: int, compacted_revision: int, pin: RevisionPin
    ) -> None:
        self._keyspace = keyspace
        self._pin = pin
        self.revision = revision
        self.compacted_revision = compacted_revision
        """-1 if the store has never been compacted."""
        self.leases = [*keyspace.leases.values()]
        self.auth_state = auth_store.state
        self.users = [*auth_store.users.values()]
        self.roles = [*auth_store.roles.values()]

    def changes(self) -> Iterator[tuple[int, KeyVersion]]:
        """Yield each retained version in order, with its sub-revision (its index within its revision)."""
        sub_revision = revision = 0
        for version in self._keyspace.retained_versions(0, self.compacted_revision):
            if version.mod_revision != revision:
                sub_revision, revision = 0, version.mod_revision
                if revision > self.revision:
                    return
            yield sub_revision, version
            sub_revision += 1

    def is_latest_at(self, version: KeyVersion, revision: int) -> bool:
        """Return whether `version` was its key's live version at `revision`, which must not be compacted."""
        return self._keyspace.get_at(version.key, revision) is version
