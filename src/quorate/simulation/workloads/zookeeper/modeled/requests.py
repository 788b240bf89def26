"""Sends the operations of a recorded call on the modeled subtree, and stores the reply in the record."""

from __future__ import annotations

from typing import Final

from quorate.checking.zookeeper.records import NO_NODE, Call, CallType, Grant, ModeledOp
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import MultiFailed, error_for
from quorate.client.zookeeper.watches import Watcher
from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    AclEntry,
    Check,
    Create,
    Delete,
    Op,
    SetACL,
    SetData,
    Stat,
    read_multi_results,
    read_stat,
)

_TTL_FLAGS: Final = 5


async def send_write(zk: ZooKeeperClient, call: Call) -> Stat | None:
    """Send a write, and return the stat in its reply, if any. Raise `ZooKeeperError` if it fails."""
    encoded = [_encode(op) for op in call.modeled]
    if call.kind is CallType.MULTI:
        call.record = b"".join([MULTI_HEADER.pack(op, False, -1) + record for op, record in encoded]) + MULTI_END
        results = read_multi_results(JuteReader(await zk.request(Op.MULTI, call.record)))
        if any(result.error for result in results):
            error = MultiFailed(results)
            call.failed_index = error.failed_index
            raise error
        return None
    op, call.record = encoded[0]
    reader = JuteReader(await zk.request(op, call.record))
    if call.kind is CallType.CREATE:
        reader.string("path")
    return None if call.kind is CallType.DELETE else read_stat(reader)


def _encode(op: ModeledOp) -> tuple[Op, bytes]:
    path, data = op.path.encode(), op.value.encode()
    acl = tuple(AclEntry(permissions, scheme.encode(), name.encode()) for permissions, scheme, name in op.acl)
    if op.ttl_ms:
        return Op.CREATE_TTL, Create(path, data, acl, _TTL_FLAGS).encode() + op.ttl_ms.to_bytes(8, "big")
    if op.kind is CallType.CREATE:
        return Op.CREATE2, Create(path, data, acl, int(op.ephemeral)).encode()
    if op.kind is CallType.SET:
        return Op.SET_DATA, SetData(path, data, op.version).encode()
    if op.kind is CallType.SET_ACL:
        return Op.SET_ACL, SetACL(path, acl, op.version).encode()
    if op.kind is CallType.DELETE:
        return Op.DELETE, Delete(path, op.version).encode()
    return Op.CHECK, Check(path, op.version).encode()


async def send_read(zk: ZooKeeperClient, call: Call, watcher: Watcher) -> Stat | None:
    """Send a read or add a watch, and return the stat in the reply, if any. Raise `ZooKeeperError` if it fails."""
    (op,) = call.modeled
    one_shot_watcher = watcher if op.watch else None
    stat: Stat | None = None
    if op.kind is CallType.ADD_WATCH:
        await zk.add_watch(op.path, watcher, recursive=op.recursive)
    elif op.kind is CallType.GET:
        data, stat = await zk.get(op.path, one_shot_watcher)
        call.value = data.decode()
    elif op.kind is CallType.CHILDREN:
        names, stat = await zk.get_children2(op.path, one_shot_watcher)
        call.children = tuple(names)
    elif op.kind is CallType.GET_ACL:
        acl, stat = await zk.get_acl(op.path)
        call.acl = tuple(Grant(entry.permissions, entry.scheme.decode(), entry.identity.decode()) for entry in acl)
    elif (stat := await zk.exists(op.path, one_shot_watcher)) is None:
        raise error_for(NO_NODE, f"exists {op.path}")
    return stat
