"""Helpers for applying commands directly to a ZooKeeper store."""

from __future__ import annotations

from collections.abc import Sequence

from quorate.net.wire.zookeeper.protocol import STAT, Check, Create, CreateTTL, Delete, SetACL, SetData, Stat
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import Result

PASSWORD = b"0123456789abcdef"
SESSION = 0x1000


def apply_all(store: ZooKeeperStore, commands: Sequence[bytes], time_ms: int) -> list[Result]:
    """Call `store.apply` until every command has a result, as a group does."""
    results: list[Result] = []
    while len(results) < len(commands):
        results += store.apply(commands[len(results) :], time_ms)
    return results


class Writer:
    """Opens a session and applies commands to a store on its behalf, advancing the time by 1 ms per command."""

    def __init__(self, store: ZooKeeperStore | None = None, session_id: int = SESSION) -> None:
        self.store = store or ZooKeeperStore()
        self.session_id = session_id
        result = self.apply(commands.create_session(session_id, 4000, PASSWORD, 1))
        assert result[0] == 0
        self.epoch = result[1]

    def apply(self, command: bytes) -> Result:
        return apply_all(self.store, [command], self.store.time_ms + 1)[0]

    def write(self, op: int, body: bytes) -> Result:
        return self.apply(commands.write(self.session_id, self.epoch, op, body))

    def create(self, path: bytes, data: bytes | None = b"", flags: int = 0) -> Result:
        return self.write(1, Create(path, data, flags=flags).encode())

    def delete(self, path: bytes, version: int = -1) -> Result:
        return self.write(2, Delete(path, version).encode())

    def set_data(self, path: bytes, data: bytes | None, version: int = -1) -> Result:
        return self.write(5, SetData(path, data, version).encode())

    def execute(self, item: Create | CreateTTL | Delete | SetData | SetACL | Check) -> Result:
        return self.write(item.op, item.encode())

    def stat(self, path: bytes) -> Stat:
        node = self.store.tree.get(path)
        assert node is not None
        return Stat(*STAT.unpack(node.stat))
