"""Aborts unread responses when they keep too many compacted versions in memory."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.store.store import EtcdStore


class UnsentResponses:
    """Tracks etcd responses that clients have not read, and aborts those that keep too much compacted data alive."""

    def __init__(self, store: EtcdStore, quota: StorageQuota) -> None:
        self._store = store
        self._quota = quota
        self._messages: WeakKeyDictionary[ChunkedMessage, int] = WeakKeyDictionary()
        """Maps each response to the value of `EtcdStore.released_bytes` when it was built, oldest first."""

    def add(self, message: ChunkedMessage) -> None:
        """Track `message` if it refers to stored versions instead of holding all of its bytes."""
        if message.size_bytes > message.held_bytes:
            self._messages[message] = self._store.released_bytes

    def abort_outdated(self) -> None:
        """Abort each response if, since it was built, the store has discarded more bytes than its quota."""
        min_released_bytes = self._store.released_bytes - self._quota.limit_bytes
        for message, released_bytes in list(self._messages.items()):
            if released_bytes >= min_released_bytes:
                return
            message.abort(*EtcdError.TIMEOUT.value)
            del self._messages[message]
