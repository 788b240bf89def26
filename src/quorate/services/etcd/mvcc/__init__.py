"""The multi-version concurrency control (MVCC) key-value store behind the etcd service.

Every put or deletion creates an immutable `KeyVersion` of a key. Start with `keyspace`, which indexes the versions by
key and appends them to the `revision_log`. `range` serves reads from a `read_view` of one revision, and `compaction`
frees old versions. Long operations run in small steps so that they do not block the event loop.
"""
