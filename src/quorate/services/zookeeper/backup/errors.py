"""The errors of an import from ZooKeeper."""

from __future__ import annotations


class DataDirError(Exception):
    """A ZooKeeper data directory cannot be imported. The message names the file and the reason."""


class IncompleteSnapshotError(DataDirError):
    """A snapshot file ends too early, as it does if the server stopped while writing it."""
