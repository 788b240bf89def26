"""Rebuilds a keyspace from the history in a snapshot or backup, and validates every version.

After the compacted revision, every revision must be present and in order, and each change must follow from the previous
version of its key. Compacted revisions legitimately have gaps, so only their order is checked.
"""

from __future__ import annotations

from quorate.services.etcd.mvcc.key_value import KeyVersion, size_bytes
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import MAX_TTL_S, Lease


class KeyspaceLoader:
    """Rebuilds an etcd `Keyspace` from a snapshot or backup, and raises ValueError if the data is inconsistent."""

    def __init__(self, keyspace: Keyspace, compacted_revision: int) -> None:
        self._keyspace = keyspace
        self._compacted_revision = max(compacted_revision, 1)
        """At least 1, because revision 1 is the empty store and has no changes."""
        self._last_revision = 0
        """The revision of the last version added."""
        self._missing_leases: dict[bytes, int] = {}
        """Keys whose latest version so far refers to an unknown lease. A later version must replace each of them."""

    def add_lease(self, lease: Lease) -> None:
        if not lease.lease_id or not 1 <= lease.ttl_s <= MAX_TTL_S or lease.lease_id in self._keyspace.leases:
            raise ValueError(f"snapshot: invalid or duplicate lease {lease.lease_id:x} with a TTL of {lease.ttl_s} s")
        self._keyspace.add_lease(lease)

    def add(self, version: KeyVersion) -> None:
        """Validate and add the next version of the history."""
        keyspace = self._keyspace
        previous = keyspace.latest(version.key)
        _check_fields(version)
        revision, last_revision = version.mod_revision, self._last_revision
        is_compacted = revision <= self._compacted_revision
        if is_compacted:
            if revision < last_revision:
                raise _invalid_version_error(version, f"out of order after revision {last_revision}")
        else:
            if revision != last_revision:
                self._begin_revision(version)
            _check_follows(version, previous)
        added_bytes, reclaimable_bytes = size_bytes(version), 0
        if previous is not None:
            reclaimable_bytes += size_bytes(previous)
        if not version.version:
            reclaimable_bytes += added_bytes
        if is_compacted:
            keyspace.sizes.add(added_bytes - reclaimable_bytes, 0)
        else:
            keyspace.sizes.add(added_bytes, reclaimable_bytes)
        self._update_lease_keys(version, previous)
        keyspace.load(version)
        self._last_revision = revision

    def _begin_revision(self, version: KeyVersion) -> None:
        if self._last_revision > self._compacted_revision:
            self._keyspace.sizes.end_revision()
        if version.mod_revision != self.loaded_revision() + 1:
            raise _invalid_version_error(version, f"does not directly follow revision {self.loaded_revision()}")

    def loaded_revision(self) -> int:
        """Return the revision up to which the history has been loaded."""
        return max(self._last_revision, self._compacted_revision)

    def _update_lease_keys(self, version: KeyVersion, previous: KeyVersion | None) -> None:
        leases = self._keyspace.leases
        key = version.key
        if previous is not None and previous.lease:
            if previous.lease in leases:
                leases[previous.lease].detach(key)
            else:
                del self._missing_leases[key]
        if version.lease:
            if version.lease in leases:
                leases[version.lease].keys.add(key)
            else:
                self._missing_leases[key] = version.lease

    def finish(self) -> Keyspace:
        """Return the loaded keyspace. Raise ValueError if a key is attached to a lease that does not exist."""
        for key, lease in self._missing_leases.items():
            raise ValueError(f"snapshot: key {key!r} is attached to lease {lease:x}, which does not exist")
        if self._last_revision > self._compacted_revision:
            self._keyspace.sizes.end_revision()
        return self._keyspace


def _check_fields(version: KeyVersion) -> None:
    if version.version:
        if not (version.version > 0 and 2 <= version.create_revision <= version.mod_revision):
            raise _invalid_version_error(version, "invalid version number or create revision")
    elif version.value or version.create_revision or version.lease or version.mod_revision < 2:
        raise _invalid_version_error(version, "a tombstone must have only a key and a revision of at least 2")


def _check_follows(version: KeyVersion, previous: KeyVersion | None) -> None:
    if previous is None:
        if version.version != 1 or version.create_revision != version.mod_revision:
            raise _invalid_version_error(version, "the key did not exist, so this change must create it")
    elif version.version and (version.version, version.create_revision) != (
        previous.version + 1,
        previous.create_revision,
    ):
        raise _invalid_version_error(
            version, f"does not follow version {previous.version}, created at revision {previous.create_revision}"
        )


def _invalid_version_error(version: KeyVersion, reason: str) -> ValueError:
    return ValueError(f"snapshot: version {version.version} of {version.key!r} at {version.mod_revision}: {reason}")
