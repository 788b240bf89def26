"""Tests that the periodic search for objects without index entries costs no more in a larger shard."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from quorate.services.objects.schemas.backfill import IndexBackfill


@pytest.mark.parametrize(("object_count", "searches"), [(0, 40), (100_000, 20), (1_000_000, 2)])
def test_larger_shard_counts_its_objects_less_often(object_count: int, searches: int) -> None:
    shard, schemas = MagicMock(), MagicMock()
    shard.store.objects = range(object_count)
    shard.store.fence.indexes = schemas.fence.indexes = [("Order", "status str 1")]
    shard.store.indexes.count_missing.return_value = 0
    backfill = IndexBackfill(shard, MagicMock(), schemas, MagicMock(), lambda: True)
    for _ in range(40):
        backfill.tick()
    assert shard.store.indexes.count_missing.call_count == searches
