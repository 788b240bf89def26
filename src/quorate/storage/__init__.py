"""A node's persistent state: the write-ahead log (WAL), snapshots, and the identity of the data directory.

Start with `wal.log`. All access to the data directory goes through the `Disk` interface in `disk.api`, so that the
simulator can inject faults. `backup` and `rebuild` implement disaster recovery. docs/internals/storage.md describes the
byte layouts and recovery rules.
"""
