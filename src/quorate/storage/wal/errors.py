"""The exceptions that report a corrupt WAL or a failure to write it."""

from __future__ import annotations


class CorruptWalError(Exception):
    """WAL data that may have been acknowledged is missing or corrupt.

    The node must not vote based on the remaining data. `file` is relative to the data directory, and `offset` is in
    bytes from the start of that file.
    """

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(f"{file} at offset {offset}: {reason}")
        self.file = file
        self.offset = offset
        self.reason = reason


class WalSyncError(Exception):
    """A WAL write or sync failed although its space was reserved, so it is unknown which data is durable.

    The operation is never retried, and the node stops. After a failed `fsync`, the kernel may have dropped the pages
    that it could not write, so a second, successful `fsync` would prove nothing.
    """
