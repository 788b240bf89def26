"""Whose data folder this is, and what it remembers of the cluster that it belongs to.

A member is bound to its data folder by an *incarnation*, a random number drawn when the
folder was first used.  A node that comes back under its old id with an empty folder has
another incarnation: it has forgotten what it voted, and its vote must not count.

A folder is bound to a cluster by the *cluster id*.  First members compute it from the
incarnations of all of them, once they have met; later ones are told.  docs/membership.md
has the whole story.

The file's format is that of the whole folder (`quorate.runtime.format_version`).  It is read before anything
else, and written before anything of a newer format: so a release that does not know the
format refuses the folder and changes nothing.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Final, Self

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.runtime import format_version
from quorate.storage.datadir.atomic_rename import (
    UNFINISHED,
    DamagedMoves,
    Purpose,
    checked,
    replace_file,
    unfinished_moves,
    with_checksum,
    write_partial_aside,
)
from quorate.storage.disk.api import Disk

FILE_NAME: Final = "identity.json"
FORMAT_WITHOUT_PROTOCOL: Final = 2
"""Of a time when there was one protocol only."""
FIRST_PROTOCOL: Final = "raft"
"""That one."""
_HEX_128: Final = re.compile(r"[0-9a-f]{32}")


def is_incarnation(text: str) -> bool:
    return _HEX_128.fullmatch(text) is not None


def is_cluster_id(text: str) -> bool:
    return _HEX_128.fullmatch(text) is not None


def cluster_id_of(cluster: str, formation: Mapping[NodeId, str]) -> str:
    """The id of the cluster of this name that these first members, node to incarnation, form: 32 hex digits."""
    return sha256(msgspec.json.encode((cluster, sorted(formation.items())))).hexdigest()[:32]


class DamagedIdentity(Exception):
    """The identity file cannot be read back as it was written, or the folder was being set aside as damaged."""


class IdentityMismatch(Exception):
    """The data folder belongs to another node or cluster."""


class UnfinishedRecovery(IdentityMismatch):
    """A recovery was interrupted: the folder is neither the old cluster's any more nor the new one's yet."""

    def __init__(self, folder: str) -> None:
        super().__init__(
            "a recovery of this data folder was interrupted: run the same `quorate recover` or "
            f"`quorate snapshot restore` again, which finishes it (what was there before is in {folder}/)"
        )


def check_finished(disk: Disk) -> None:
    """Raises UnfinishedRecovery or DamagedIdentity where a crash interrupted a move of the folder's state."""
    try:
        moves = unfinished_moves(disk)
    except DamagedMoves as error:
        raise DamagedIdentity(str(error)) from error
    if moves is not None:
        if moves.purpose is Purpose.START_OVER:
            raise UnfinishedRecovery(moves.folder)
        raise DamagedIdentity(f"{UNFINISHED}: the data was being moved to {moves.folder}/: {moves.why}")


class _Content(msgspec.Struct, frozen=True):
    format: int
    cluster: str
    cluster_id: str
    node: int
    incarnation: str
    formation: dict[int, str] = msgspec.field(default_factory=dict, name="formation")
    met: dict[int, str] = msgspec.field(default_factory=dict, name="met")
    addresses: dict[int, str] = {}
    voters: list[int] = []
    recovered_from: str = ""
    protocol: str = FIRST_PROTOCOL


class _Version(msgspec.Struct, frozen=True):
    format: int


class Identity:
    """The identity file of a data folder, kept up to date on disk.

    Every method that changes it returns once the change is durable, and raises OSError
    where it cannot be made: nothing has changed then.
    """

    def __init__(self, disk: Disk, content: _Content) -> None:
        """Use `Identity.open`, `load` or `create`."""
        self._disk = disk
        self._content = content
        self._saving_aside = asyncio.Lock()
        """Background writes share one temporary file."""

    @classmethod
    def open(cls, disk: Disk, cluster: str, node: NodeId, new_incarnation: str, protocol: str) -> Self:
        """The folder's identity, created where the folder has none yet.

        `new_incarnation` is 128 random bits as 32 hexadecimal digits, used for a new
        folder only.  `protocol` is remembered while the folder belongs to no cluster; after
        that it stays.  Raises IdentityMismatch, UnknownFormat, DamagedIdentity, OSError.
        """
        identity = cls.load(disk)
        if identity is None:
            return cls.create(disk, cluster, node, new_incarnation, protocol)
        identity.check(cluster, node)
        if not identity.cluster_id:
            identity._change(msgspec.structs.replace(identity._content, protocol=protocol))
        return identity

    @classmethod
    def load(cls, disk: Disk) -> Self | None:
        """None where the folder has no identity yet: the first question to ask of a data folder.

        Raises UnfinishedRecovery, UnknownFormat, DamagedIdentity (set the folder aside then), OSError.
        """
        check_finished(disk)
        if not disk.exists(FILE_NAME):
            return None
        return cls(disk, _decode(disk.read(FILE_NAME)))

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
        formation: Mapping[NodeId, str] | None = None,
        recovered_from: str = "",
        format: int = format_version.OLDEST,
        path: str = FILE_NAME,
    ) -> Self:
        """Give the folder an identity, durably.  Raises OSError.

        Another `path` than the default is for a file that is to be moved into its place.
        """
        if not is_incarnation(incarnation):
            raise ValueError(f"an incarnation is 32 hexadecimal digits, not {incarnation!r}")
        for text in (cluster_id, recovered_from):
            if text:
                _check_cluster_id(text)
        content = _Content(
            format,
            cluster,
            cluster_id,
            node,
            incarnation,
            formation=_in_order(formation or {}),
            recovered_from=recovered_from,
            protocol=protocol,
        )
        _save(disk, content, path)
        return cls(disk, content)

    def check(self, cluster: str, node: NodeId) -> None:
        """Whether the folder is that of this node.  Raises IdentityMismatch."""
        content = self._content
        if content.cluster != cluster:
            raise IdentityMismatch(f"the data folder belongs to cluster {content.cluster!r}, not {cluster!r}")
        if content.node != node:
            raise IdentityMismatch(f"the data folder belongs to node {content.node}, not node {node}")

    @property
    def cluster(self) -> str:
        """Its name."""
        return self._content.cluster

    @property
    def cluster_id(self) -> str:
        """Empty until the node is a member."""
        return self._content.cluster_id

    @property
    def node(self) -> NodeId:
        return self._content.node

    @property
    def incarnation(self) -> str:
        return self._content.incarnation

    @property
    def formation(self) -> Mapping[NodeId, str]:
        """All first members with their incarnations; empty unless this node was one of them."""
        return self._content.formation

    @property
    def met(self) -> Mapping[NodeId, str]:
        """While the cluster forms: the first members met so far, with their incarnations."""
        return self._content.met

    @property
    def addresses(self) -> Mapping[NodeId, str]:
        """Where the members' peer listeners were last, "host:port": a hint for the next start."""
        return self._content.addresses

    @property
    def protocol(self) -> str:
        """Which one each group runs on (`node.protocols.protocol_text`); for good once the node is a member."""
        return self._content.protocol

    @property
    def recovered_from(self) -> str:
        """The id of the cluster out of which `quorate recover` made this one; empty where it did not."""
        return self._content.recovered_from

    @property
    def format(self) -> int:
        """Of what this node writes.  It never goes back."""
        return self._content.format

    def raise_format(self, new: int) -> None:
        """From now on the folder may hold what a release that does not know this format would misread."""
        self._change(_with_format(self._content, new))

    async def raise_format_aside(self, new: int) -> None:
        """Like `raise_format`, but wait for the disk without blocking the event loop. Raises OSError."""
        await self._change_aside(lambda: _with_format(self._content, new))

    def meet(self, peer: NodeId, incarnation: str) -> None:
        """Remember a first member, instead of what was known of it."""
        assert not self.cluster_id, "who is a member has no others to meet"
        self._change(self._replaced(met={**self._content.met, peer: incarnation}))

    def form(self, cluster_id: str, formation: Mapping[NodeId, str], format: int = format_version.OLDEST) -> None:
        """Record that all founding members have met, and the format in which their cluster starts."""
        assert self.cluster_id in ("", cluster_id), "a folder belongs to one cluster for ever"
        _check_cluster_id(cluster_id)
        self._change(_with_format(self._replaced(cluster_id=cluster_id, formation=formation, met={}), format))

    def join(self, cluster_id: str, format: int = format_version.OLDEST) -> None:
        """Record that a member has admitted this node, and the format that its cluster uses."""
        assert self.cluster_id in ("", cluster_id), "a folder belongs to one cluster for ever"
        _check_cluster_id(cluster_id)
        self._change(_with_format(self._replaced(cluster_id=cluster_id, met={}), format))

    @property
    def voters(self) -> Sequence[NodeId]:
        """Which of the members voted last, as far as this node knew."""
        return self._content.voters

    def remember_members(self, addresses: Mapping[NodeId, str], voters: Iterable[NodeId]) -> None:
        """These are all the members' addresses now, and those that vote."""
        self._change(self._with_members(addresses, voters))

    async def remember_members_aside(self, addresses: Mapping[NodeId, str], voters: Sequence[NodeId]) -> None:
        """Like `remember_members`, but wait for the disk without blocking the event loop.

        Other methods may change the file meanwhile.

        Raises:
            OSError: The file could not be written.
        """
        await self._change_aside(lambda: self._with_members(addresses, voters))

    async def _change_aside(self, changed: Callable[[], _Content]) -> None:
        async with self._saving_aside:
            while (content := changed()) != (previous := self._content):
                partial = await write_partial_aside(self._disk, FILE_NAME, with_checksum(content, "identity"))
                # Start again if another change was saved during the sync: this content would undo it.
                if self._content is previous:
                    self._disk.rename(partial, FILE_NAME)
                    self._content = content
                    await self._disk.sync_folder_aside("")

    def _with_members(self, addresses: Mapping[NodeId, str], voters: Iterable[NodeId]) -> _Content:
        return msgspec.structs.replace(self._replaced(addresses=addresses), voters=sorted(voters))

    def _replaced(
        self,
        *,
        cluster_id: str | None = None,
        formation: Mapping[NodeId, str] | None = None,
        met: Mapping[NodeId, str] | None = None,
        addresses: Mapping[NodeId, str] | None = None,
    ) -> _Content:
        content = self._content
        return msgspec.structs.replace(
            content,
            cluster_id=content.cluster_id if cluster_id is None else cluster_id,
            formation=content.formation if formation is None else _in_order(formation),
            met=content.met if met is None else _in_order(met),
            addresses=content.addresses if addresses is None else _in_order(addresses),
        )

    def _change(self, content: _Content) -> None:
        if content != self._content:
            _save(self._disk, content, FILE_NAME)
            self._content = content


def read_identity(disk: Disk, path: str) -> Identity:
    """An identity file wherever it lies, to be looked at.  Raises DamagedIdentity, UnknownFormat, OSError."""
    return Identity(disk, _decode(disk.read(path)))


def _with_format(content: _Content, format: int) -> _Content:
    return msgspec.structs.replace(content, format=max(content.format, format))


def _in_order(mapping: Mapping[NodeId, str]) -> dict[NodeId, str]:
    return dict(sorted(mapping.items()))


def _check_cluster_id(text: str) -> None:
    if not is_cluster_id(text):
        raise ValueError(f"a cluster id is 32 hexadecimal digits, not {text!r}")


def _save(disk: Disk, content: _Content, path: str) -> None:
    replace_file(disk, path, with_checksum(content, "identity"))


def _decode(data: bytes) -> _Content:
    """Raises UnknownFormat, DamagedIdentity."""
    try:
        whole = checked(data, "identity")
    except ValueError as error:
        raise DamagedIdentity(f"{FILE_NAME} is damaged: {error}") from error
    try:
        version = msgspec.json.decode(whole, type=_Version).format
        format_version.check(
            FILE_NAME, version, FORMAT_WITHOUT_PROTOCOL, *range(format_version.OLDEST, format_version.NEWEST + 1)
        )
        content = msgspec.json.decode(whole, type=_Content)
    except (msgspec.DecodeError, ValueError) as error:
        raise format_version.undecodable(FILE_NAME, error) from error
    return (
        content if version >= format_version.OLDEST else msgspec.structs.replace(content, format=format_version.OLDEST)
    )
