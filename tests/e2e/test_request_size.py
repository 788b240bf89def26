"""Tests that `limits.max_request_bytes` applies to etcd too, although etcd has a default of its own."""

from __future__ import annotations

import pytest

import quorate


@pytest.mark.parametrize("configured", [None, 100_000, 2 << 20])
def test_etcd_enforces_the_limit(configured: int | None) -> None:
    settings = {"limits.max_request_bytes": configured} if configured else {}
    limit_bytes = configured or 3 << 19
    with quorate.Server(settings=settings) as server, quorate.Client(server.address) as client:
        client.put("key", "x" * (limit_bytes - 2_000))
        with pytest.raises(quorate.QuorateError, match="too large"):
            client.put("key", "x" * limit_bytes)
