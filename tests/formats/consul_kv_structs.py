"""Provides the samples of the Consul store's keys, transactions and snapshots for `structs`."""

from __future__ import annotations

import msgspec

from quorate.services.consul.store import kv, kv_rows, store, txn

_OPERATION = txn.Operation(verb="s1", key="s2", value=b"b3", flags=4, index=5, session="s6")

KV_SAMPLES: tuple[msgspec.Struct, ...] = (
    kv_rows.Entry(value=b"b1", flags=2, create_index=3, lock_index=4, session="s5"),
    kv.SetKey(key="s1", value=b"b2", flags=3, cas=4),
    kv.DeleteKey(key="s1", cas=2),
    kv.DeleteTree(prefix="s1"),
    kv.DropTombstones(count=1),
    _OPERATION,
    txn.Transaction(operations=(_OPERATION,)),
    store.SnapshotHeader(format_version=1, index=2, min_index=3, row_count=4),
    store.RowChunk(rows=[(b"b1", 2, b"b3")]),
)
