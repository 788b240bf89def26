"""Manages `identity.json`, which records a data directory's node, incarnation, cluster and format version.

A member is bound to its data directory by an *incarnation*, a random number generated when the directory is first used.
A node that returns under its old ID with an empty directory has a different incarnation. It has lost the record of its
votes, so its vote must not count.

A directory is bound to a cluster by the *cluster ID*. The founding members compute it from all of their incarnations
once they have discovered each other. Members that join later receive it from an existing member.
docs/internals/membership.md has the details.

The file's format version applies to the whole directory (see `quorate.common.runtime.format_version`). It is read
before any other data, and is updated before any data in a newer format is written. A release that does not support the
format therefore rejects the directory without changing anything.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Final, Self

import msgspec

from quorate.common.runtime import format_version
from quorate.consensus.api.replica import NodeId
from quorate.storage.datadir.atomic_rename import (
    CONVERSION_ARCHIVE_PREFIX,
    PLAN_FILE_NAME,
    CorruptRenamePlanError,
    RenamePurpose,
    encode_with_checksum,
    load_plan,
    replace_file,
    verify_checksum,
    write_partial_async,
)
from quorate.storage.disk.api import Disk

IDENTITY_FILE_NAME: Final = "identity.json"
_HEX_128_PATTERN: Final = re.compile(r"[0-9a-f]{32}")


def is_incarnation(text: str) -> bool:
    """Return whether `text` has the form of an incarnation: 32 lowercase hexadecimal digits."""
    return _HEX_128_PATTERN.fullmatch(text) is not None


def is_cluster_id(text: str) -> bool:
    """Return whether `text` has the form of a cluster ID: 32 lowercase hexadecimal digits."""
    return _HEX_128_PATTERN.fullmatch(text) is not None


def compute_cluster_id(cluster: str, founders: Mapping[NodeId, str]) -> str:
    """Derive a cluster ID of 32 hexadecimal digits from the cluster's name and its founders' incarnations."""
    return sha256(msgspec.json.encode((cluster, sorted(founders.items())))).hexdigest()[:32]


class CorruptIdentityError(Exception):
    """A data directory's `identity.json` or rename plan is corrupt, or its quarantine is unfinished."""


class IdentityMismatchError(Exception):
    """The data directory belongs to a different node or cluster."""


class UnfinishedRecoveryError(IdentityMismatchError):
    """A recovery was interrupted, so the data directory belongs to neither the old cluster nor the new one."""

    def __init__(self, archive_dir: str) -> None:
        super().__init__(
            "a recovery of this data directory was interrupted: run the same `quorate recover` or `quorate snapshot "
            f"restore` again to finish it (the previous data is in {archive_dir}/)"
        )


class OldDirectoryError(format_version.UnknownFormatError):
    """A data directory is older than `format_version.FIRST`, or its conversion was interrupted.

    Only `quorate.conversion` can read it.
    """

    def __init__(self) -> None:
        super().__init__("the data directory belongs to an older release: start its node to convert it")


def check_no_pending_renames(disk: Disk) -> None:
    """Check that the data directory has no unfinished rename plan.

    Raises:
        UnfinishedRecoveryError: A rebuild was interrupted.
        OldDirectoryError: A conversion was interrupted.
        CorruptIdentityError: A quarantine is pending, or the plan is corrupt.
    """
    try:
        plan = load_plan(disk)
    except CorruptRenamePlanError as error:
        raise CorruptIdentityError(str(error)) from error
    if plan is not None:
        if plan.archive_dir.startswith(CONVERSION_ARCHIVE_PREFIX):
            raise OldDirectoryError
        if plan.purpose is RenamePurpose.REBUILD:
            raise UnfinishedRecoveryError(plan.archive_dir)
        raise CorruptIdentityError(f"{PLAN_FILE_NAME}: the data was being moved to {plan.archive_dir}/: {plan.reason}")


class _IdentityRecord(msgspec.Struct, frozen=True):
    """The fields stored in a data directory's `identity.json`. `Identity` documents their meaning."""

    format: int
    cluster: str
    cluster_id: str
    node: int
    incarnation: str
    protocol: str
    founders: dict[int, str] = {}
    discovered_founders: dict[int, str] = {}
    addresses: dict[int, str] = {}
    voters: list[int] = []
    recovered_from: str = ""
    exclusion: str = ""


class _FormatHeader(msgspec.Struct, frozen=True):
    """The format version in a data directory's `identity.json`, decoded and checked before the other fields."""

    format: int


class Identity:
    """Reads and durably updates a data directory's `identity.json`: its node, incarnation, cluster and members.

    Every method that changes the identity returns only when the change is durable. If the file cannot be written, the
    method raises `OSError` and the identity is unchanged.
    """

    def __init__(self, disk: Disk, record: _IdentityRecord) -> None:
        """Wrap a decoded record. Use `Identity.open`, `load` or `create` instead of calling this directly."""
        self._disk = disk
        self._record = record
        self._async_save_lock = asyncio.Lock()
        self._is_rename_durable = True
        """False from the rename of a new file until its directory has been synced."""
        """Serializes background writes, because they share one temporary file."""

    @classmethod
    def open(cls, disk: Disk, cluster: str, node: NodeId, new_incarnation: str, protocol: str) -> Self:
        """Load the identity of a data directory, or create one if it has none.

        Args:
            disk: The data directory.
            cluster: The expected cluster name.
            node: The expected node ID.
            new_incarnation: 128 random bits as 32 hexadecimal digits. Used only if the identity is created.
            protocol: The configured protocol. It replaces the stored one until the directory belongs to a cluster, and
                is ignored afterwards.

        Raises `IdentityMismatchError`, or any error of `load`.
        """
        identity = cls.load(disk)
        if identity is None:
            return cls.create(disk, cluster, node, new_incarnation, protocol)
        identity.check_owner(cluster, node)
        if not identity.cluster_id:
            identity._update(msgspec.structs.replace(identity._record, protocol=protocol))
        return identity

    @classmethod
    def load(cls, disk: Disk) -> Self | None:
        """Load the identity, or return `None` if there is none.

        Call this before reading anything else in the directory.

        Raises:
            UnfinishedRecoveryError: A rebuild was interrupted.
            UnknownFormatError: This release does not support the directory's format.
            CorruptIdentityError: The caller should quarantine the directory.
            OSError: The file could not be read.
        """
        check_no_pending_renames(disk)
        if not disk.exists(IDENTITY_FILE_NAME):
            return None
        return cls(disk, _decode(disk.read(IDENTITY_FILE_NAME)))

    @classmethod
    def create(
        cls,
        disk: Disk,
        cluster: str,
        node: NodeId,
        incarnation: str,
        protocol: str,
        *,
        cluster_id: str = "",
        founders: Mapping[NodeId, str] | None = None,
        recovered_from: str = "",
        format: int = format_version.OLDEST,
        path: str = IDENTITY_FILE_NAME,
    ) -> Self:
        """Write a new identity file durably. Raises `OSError`.

        Pass a different `path` to stage a file that will be moved into place later.
        """
        if not is_incarnation(incarnation):
            raise ValueError(f"an incarnation must be 32 hexadecimal digits, not {incarnation!r}")
        for text in (cluster_id, recovered_from):
            if text:
                _check_cluster_id(text)
        record = _IdentityRecord(
            format,
            cluster,
            cluster_id,
            node,
            incarnation,
            founders=_sorted_by_node(founders or {}),
            recovered_from=recovered_from,
            protocol=protocol,
        )
        _save(disk, record, path)
        return cls(disk, record)

    def check_owner(self, cluster: str, node: NodeId) -> None:
        """Raise `IdentityMismatchError` unless the directory belongs to the given cluster and node."""
        record = self._record
        if record.cluster != cluster:
            raise IdentityMismatchError(f"the data directory belongs to cluster {record.cluster!r}, not {cluster!r}")
        if record.node != node:
            raise IdentityMismatchError(f"the data directory belongs to node {record.node}, not node {node}")

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self._record.cluster

    @property
    def cluster_id(self) -> str:
        """The ID of the cluster, or an empty string until the node becomes a member."""
        return self._record.cluster_id

    @property
    def node(self) -> NodeId:
        return self._record.node

    @property
    def incarnation(self) -> str:
        return self._record.incarnation

    @property
    def founders(self) -> Mapping[NodeId, str]:
        """The incarnations of all founding members. Empty unless this node was one of them."""
        return self._record.founders

    @property
    def discovered_founders(self) -> Mapping[NodeId, str]:
        """The incarnations of the founding members discovered so far. Used only during bootstrap."""
        return self._record.discovered_founders

    @property
    def addresses(self) -> Mapping[NodeId, str]:
        """The last known peer address ("host:port") of each member, as a hint for the next startup."""
        return self._record.addresses

    @property
    def protocol(self) -> str:
        """The consensus protocol of each group, as formatted by `format_protocols`. Fixed once the node is a member."""
        return self._record.protocol

    @property
    def recovered_from(self) -> str:
        """The ID of the cluster from which `quorate recover` created this one, or an empty string.

        It consists of zeros if the data was imported from another system.
        """
        return self._record.recovered_from

    @property
    def exclusion(self) -> str:
        """The reason that a peer gave for rejecting this directory for good, or an empty string."""
        return self._record.exclusion

    def record_exclusion(self, reason: str) -> None:
        self._update(msgspec.structs.replace(self._record, exclusion=reason))

    @property
    def format(self) -> int:
        """The format version that this node writes. It never decreases."""
        return self._record.format

    def upgrade_format(self, new_format: int) -> None:
        """Raise the directory's format to at least `new_format`. Call this before writing any data in that format."""
        self._update(_with_format(self._record, new_format))

    async def upgrade_format_async(self, new_format: int) -> None:
        """Like `upgrade_format`, but wait for the disk without blocking the event loop. Raises `OSError`."""
        await self._update_async(lambda: _with_format(self._record, new_format))

    def record_founder(self, peer: NodeId, incarnation: str) -> None:
        """Record the incarnation of a discovered founding member, replacing any earlier one."""
        assert not self.cluster_id, "founders cannot be recorded after the node has become a member"
        self._update(self._copy_with(discovered_founders={**self._record.discovered_founders, peer: incarnation}))

    def record_bootstrap(
        self, cluster_id: str, founders: Mapping[NodeId, str], format: int = format_version.OLDEST
    ) -> None:
        """Record that all founding members have discovered each other, and the format in which their cluster starts."""
        assert self.cluster_id in ("", cluster_id), "the cluster id of a data directory must never change"
        _check_cluster_id(cluster_id)
        self._update(
            _with_format(self._copy_with(cluster_id=cluster_id, founders=founders, discovered_founders={}), format)
        )

    def record_join(self, cluster_id: str, format: int = format_version.OLDEST) -> None:
        """Record that a member has admitted this node, and the format that its cluster uses."""
        assert self.cluster_id in ("", cluster_id), "the cluster id of a data directory must never change"
        _check_cluster_id(cluster_id)
        self._update(_with_format(self._copy_with(cluster_id=cluster_id, discovered_founders={}), format))

    @property
    def voters(self) -> Sequence[NodeId]:
        """The last known voting members."""
        return self._record.voters

    def save_members(self, addresses: Mapping[NodeId, str], voters: Iterable[NodeId]) -> None:
        """Replace the stored member addresses and voters."""
        self._update(self._with_members(addresses, voters))

    async def save_members_async(self, addresses: Mapping[NodeId, str], voters: Sequence[NodeId]) -> None:
        """Like `save_members`, but wait for the disk without blocking the event loop.

        Other methods may change the file in the meantime.

        Raises:
            OSError: The file could not be written.
        """
        await self._update_async(lambda: self._with_members(addresses, voters))

    async def _update_async(self, build_record: Callable[[], _IdentityRecord]) -> None:
        async with self._async_save_lock:
            while (record := build_record()) != (previous := self._record):
                partial_path = await write_partial_async(
                    self._disk, IDENTITY_FILE_NAME, encode_with_checksum(record, "identity")
                )
                # Start again if another change was saved during the sync, because this record would undo it.
                if self._record is previous:
                    self._disk.rename(partial_path, IDENTITY_FILE_NAME)
                    self._record, self._is_rename_durable = record, False
                    await self._sync_rename()
            await self._sync_rename()  # An earlier call may have failed after its rename.

    async def _sync_rename(self) -> None:
        if not self._is_rename_durable:
            await self._disk.sync_directory_async("")
            self._is_rename_durable = True

    def _with_members(self, addresses: Mapping[NodeId, str], voters: Iterable[NodeId]) -> _IdentityRecord:
        return msgspec.structs.replace(self._copy_with(addresses=addresses), voters=sorted(voters))

    def _copy_with(
        self,
        *,
        cluster_id: str | None = None,
        founders: Mapping[NodeId, str] | None = None,
        discovered_founders: Mapping[NodeId, str] | None = None,
        addresses: Mapping[NodeId, str] | None = None,
    ) -> _IdentityRecord:
        record = self._record
        return msgspec.structs.replace(
            record,
            cluster_id=record.cluster_id if cluster_id is None else cluster_id,
            founders=record.founders if founders is None else _sorted_by_node(founders),
            discovered_founders=record.discovered_founders
            if discovered_founders is None
            else _sorted_by_node(discovered_founders),
            addresses=record.addresses if addresses is None else _sorted_by_node(addresses),
        )

    def _update(self, record: _IdentityRecord) -> None:
        if record != self._record:
            _save(self._disk, record, IDENTITY_FILE_NAME)
            self._record = record
        elif not self._is_rename_durable:
            self._disk.sync_directory("")
        self._is_rename_durable = True


def read_identity(disk: Disk, path: str) -> Identity:
    """Read an identity file at any path, for inspection only.

    Raises `CorruptIdentityError`, `UnknownFormatError` or `OSError`.
    """
    return Identity(disk, _decode(disk.read(path)))


def is_old_directory(disk: Disk) -> bool:
    """Return whether the directory must be converted before it is opened. Raises `UnknownFormatError` or `OSError`."""
    try:
        Identity.load(disk)
    except (OldDirectoryError, CorruptIdentityError, IdentityMismatchError) as error:
        return isinstance(error, OldDirectoryError)
    return False


def check_identity_format(data: bytes) -> None:
    """Raise `UnknownFormatError` if the content of an identity file is intact, but this release cannot read it."""
    with suppress(CorruptIdentityError):
        _decode(data)


def _with_format(record: _IdentityRecord, format: int) -> _IdentityRecord:
    return msgspec.structs.replace(record, format=max(record.format, format))


def _sorted_by_node(mapping: Mapping[NodeId, str]) -> dict[NodeId, str]:
    return dict(sorted(mapping.items()))


def _check_cluster_id(text: str) -> None:
    if not is_cluster_id(text):
        raise ValueError(f"a cluster id must be 32 hexadecimal digits, not {text!r}")


def _save(disk: Disk, record: _IdentityRecord, path: str) -> None:
    replace_file(disk, path, encode_with_checksum(record, "identity"))


def _decode(data: bytes) -> _IdentityRecord:
    """Verify and decode an identity file. Raises `UnknownFormatError` or `CorruptIdentityError`."""
    try:
        payload = verify_checksum(data, "identity")
    except ValueError as error:
        raise CorruptIdentityError(f"{IDENTITY_FILE_NAME} is corrupt: {error}") from error
    try:
        version = msgspec.json.decode(payload, type=_FormatHeader).format
        if version < format_version.FIRST:
            raise OldDirectoryError
        format_version.check(IDENTITY_FILE_NAME, version, *format_version.runnable())
        return msgspec.json.decode(payload, type=_IdentityRecord)
    except (msgspec.DecodeError, ValueError) as error:
        raise format_version.undecodable_error(IDENTITY_FILE_NAME, error) from error
