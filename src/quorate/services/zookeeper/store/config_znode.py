"""Writes `/zookeeper/config`, the znode that lists the cluster's members (see `reconfig.publisher`)."""

from __future__ import annotations

from typing import Final

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import STAT, EventType
from quorate.services.zookeeper.store.tree import Result, ZnodeTree, error_result
from quorate.services.zookeeper.store.znode import MZXID_INDEX, Znode

CONFIG_PATH: Final = b"/zookeeper/config"


def modified_zxid(znode: Znode) -> int:
    mzxid: int = STAT.unpack(znode.stat)[MZXID_INDEX]
    return mzxid


def write_config(tree: ZnodeTree, expected_mzxid: int, data: bytes, zxid: int, time_ms: int) -> Result:
    """Replace the data if the znode was last modified at `expected_mzxid`. Its version stays -1, as in ZooKeeper."""
    znode = tree.get(CONFIG_PATH)
    assert znode is not None
    czxid, mzxid, ctime, _, _, cversion, aversion, owner, old_size, num_children, pzxid = STAT.unpack(znode.stat)
    if mzxid != expected_mzxid:
        return error_result(ErrorCode.BAD_VERSION, zxid)
    if tree.is_recording:
        tree.save_preimage(CONFIG_PATH, znode)
    znode.data_buffer = pack_buffer(data)
    znode.stat = STAT.pack(czxid, zxid, ctime, time_ms, -1, cversion, aversion, owner, len(data), num_children, pzxid)
    tree.data_bytes += len(data) - old_size
    return (0, zxid, b"", ((int(EventType.DATA_CHANGED), CONFIG_PATH, znode.acl),))


def clear_config(tree: ZnodeTree, zxid: int, time_ms: int) -> None:
    """Empty the znode of a restored store, so that it does not send clients to the former cluster."""
    znode = tree.get(CONFIG_PATH)
    if znode is not None and len(znode.data_buffer) > 4:
        write_config(tree, modified_zxid(znode), b"", zxid, time_ms)
