"""Converts the replayed state of a ZooKeeper server to Quorate's store.

The znodes go through the store's snapshot loader, so an imported store has the same indexes as a restored one.

The store starts in the epoch after the last one that the server knew, as a new ZooKeeper leader would. A client may
have seen any zxid of that epoch from another server, and no server accepts a client that has seen a higher zxid.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from quorate.common.runtime.steps import STEP_ITEMS
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import PASSWORD_BYTES, STAT, pack_acl, read_acl
from quorate.services.zookeeper.backup.data_dir import EPOCH_SHIFT, ReplayedState
from quorate.services.zookeeper.backup.data_tree import (
    CONTAINER_OWNER,
    TTL_OWNER_BASE,
    DataNode,
    format_path,
)
from quorate.services.zookeeper.backup.errors import DataDirError
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES
from quorate.services.zookeeper.store.session import NO_OWNER, Session
from quorate.services.zookeeper.store.snapshot import (
    FORMAT_VERSION,
    ContainersChunk,
    HeaderChunk,
    PreimagesChunk,
    SessionsChunk,
    TtlsChunk,
    ZnodeColumns,
)
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import MAX_TTL_MS, RESERVED_PATHS
from quorate.services.zookeeper.store.znode import MAX_PATH_BYTES, is_valid_path

_PASSWORD_SEED_MASK: Final = 0xB3415C00
_LCG_MULTIPLIER: Final = 0x5DEECE66D
_LCG_MASK: Final = (1 << 48) - 1


def build_store(state: ReplayedState) -> ZooKeeperStore:
    """Return a store with the znodes and sessions of `state`, and add any warnings to `state`.

    Raises:
        DataDirError: Quorate cannot represent a znode, or cannot enforce its ACL.
    """
    tree = state.tree
    if missing := [path for path in sorted(RESERVED_PATHS) if path.rstrip(b"/") not in tree.nodes]:
        raise DataDirError(
            f"{state.snapshot} is not from ZooKeeper 3.8 or 3.9: it has no znode {format_path(missing[0])}"
        )
    _delete_orphaned_ephemerals(state)
    _check_znodes(state)

    zxid = (state.epoch + 1) << EPOCH_SHIFT
    sessions = [
        Session(session, timeout_ms, session_password(session), NO_OWNER, zxid)
        for session, timeout_ms in tree.sessions.items()
    ]
    containers = [path for path, node in tree.nodes.items() if node.owner == CONTAINER_OWNER]
    ttls_ms = {path: ttl_ms for path, node in tree.nodes.items() if (ttl_ms := _ttl_ms(node, tree.sessions))}
    # The age of a TTL node is measured from this time, and `state` has none if no transaction follows the snapshot.
    time_ms = state.time_ms or max(node.mtime for node in tree.nodes.values())
    header = HeaderChunk(FORMAT_VERSION, zxid, time_ms, len(tree.nodes), len(sessions), len(containers), len(ttls_ms))
    store = ZooKeeperStore()
    loader = store.restore()
    loader.load_chunk(header, SessionsChunk(sessions))
    loader.load_chunk(header, ContainersChunk(containers))
    loader.load_chunk(header, TtlsChunk([*ttls_ms], [*ttls_ms.values()]))
    for chunk in _znode_chunks(state):
        loader.load_chunk(header, chunk)
    loader.install(header)
    # ZooKeeper does not log changes of a quota's usage, so it has to be counted.
    store.tree.quotas.recount_all()
    return store


def session_password(session: int) -> bytes:
    """Return the password that ZooKeeper gave a session.

    ZooKeeper does not store it, but derives it from the id with `java.util.Random`, a linear congruential generator.
    """
    state, password = (session ^ _PASSWORD_SEED_MASK ^ _LCG_MULTIPLIER) & _LCG_MASK, b""
    while len(password) < PASSWORD_BYTES:
        state = (state * _LCG_MULTIPLIER + 11) & _LCG_MASK
        password += (state >> 16).to_bytes(4, "little")
    return password


def _ttl_ms(node: DataNode, sessions: dict[int, int]) -> int:
    """Return the TTL of a TTL node, or 0. The session ids of server 255 can look like the owner of a TTL node."""
    ttl_ms = node.owner - TTL_OWNER_BASE
    return ttl_ms if 0 < ttl_ms <= MAX_TTL_MS and node.owner not in sessions else 0


def _delete_orphaned_ephemerals(state: ReplayedState) -> None:
    """Delete the ephemeral znodes whose session no longer exists, as ZooKeeper does when it starts."""
    tree = state.tree
    owners = set()
    for path, node in tree.nodes.items():
        if node.owner in (0, CONTAINER_OWNER) or node.owner in tree.sessions or _ttl_ms(node, tree.sessions):
            continue
        # ZooKeeper 3.5.3 marked TTL nodes with the top bit only. Deleting one would lose data.
        if node.owner >> 56 == CONTAINER_OWNER >> 56 or node.children:
            raise DataDirError(
                f"{format_path(path)} in {state.snapshot} is of an unknown type, with owner 0x{node.owner % 2**64:x}"
            )
        owners.add(node.owner)
    count = len(tree.nodes)
    for owner in owners:
        tree.close_session(owner, state.zxid)
    if owners:
        state.warnings.append(f"{count - len(tree.nodes):,} ephemeral znodes had no session, and were deleted")


def _check_znodes(state: ReplayedState) -> None:
    checked: set[bytes] = set()
    for path, node in state.tree.nodes.items():
        if path and not is_valid_path(path):
            raise DataDirError(
                f"{format_path(path[:100])} in {state.snapshot} or its logs is not a valid path of at most "
                f"{MAX_PATH_BYTES:,} bytes. Delete the znode in ZooKeeper first"
            )
        assert node.acl is not None
        if node.acl not in checked:
            checked.add(node.acl)
            if problem := _find_acl_problem(node.acl):
                raise DataDirError(
                    f"Quorate cannot enforce the ACL of {format_path(path)} in {state.tree.acl_sources[node.acl]}: "
                    f"{problem}. Change the ACL in ZooKeeper first"
                )


def _find_acl_problem(acl: bytes) -> str:
    """Return why the store would reject the ACL, or an empty string. Ids are left out, because they can be secret."""
    try:
        entries = read_acl(JuteReader(acl))
    except JuteError as error:
        return str(error)
    for entry in entries:
        # Without an identity, this also rejects a literal `auth` entry, which matches no client in ZooKeeper.
        if AclCache().read(JuteReader(pack_acl((entry,))), NO_IDENTITIES) is None:
            return f"it has an unsupported entry with the scheme {entry.scheme.decode(errors='replace')!r}"
    return "" if entries else "it is empty"


def _znode_chunks(state: ReplayedState) -> Iterator[PreimagesChunk]:
    znodes = state.tree.walk()
    while batch := [*islice(znodes, STEP_ITEMS)]:
        columns = ZnodeColumns([], [], [], [])
        acl_indexes: dict[bytes, int] = {}
        for path, node in batch:
            assert node.acl is not None
            columns.names.append(path or b"/")
            columns.data_buffers.append(pack_buffer(node.data))
            columns.stats.append(_pack_stat(node, node.owner if node.owner in state.tree.sessions else 0))
            columns.acl_indexes.append(acl_indexes.setdefault(node.acl, len(acl_indexes)))
        yield PreimagesChunk(list(acl_indexes), columns)


def _pack_stat(n: DataNode, owner: int) -> bytes:
    """Return the stat that ZooKeeper reports, whose cversion counts creates and deletes in 32 bits."""
    size, children = len(n.data or b""), len(n.children or ())
    cversion = (2 * n.creates - children + 2**31) % 2**32 - 2**31
    return STAT.pack(
        n.czxid, n.mzxid, n.ctime, n.mtime, n.version, cversion, n.aversion, owner, size, children, n.pzxid
    )
