"""Tests for the live configuration recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import logging
import queue
from collections.abc import Mapping
from typing import Any

import pytest

import quorate
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest
from tests.support.deadlines import scaled

TIMEOUT_S = scaled(20)


def test_settings_are_cached_and_updated_live(address: str) -> None:
    with quorate.Client(address) as client, quorate.Client(address) as other:
        config = client.config("shop", default={"debug": False, "rate": 5})
        assert config["debug"] is False and dict(config) == {"debug": False, "rate": 5}
        updates: queue.Queue[Mapping[str, Any]] = queue.Queue()
        config.on_change(updates.put)
        # Write the key directly, as `quorate put` does.
        other.put("quorate/config/shop/debug", "true")
        assert updates.get(timeout=TIMEOUT_S) == {"debug": True, "rate": 5} == config.current
        other.config("shop").update(debug=False, rate=7)
        assert updates.get(timeout=TIMEOUT_S) == {"debug": False, "rate": 7}, "an update must be applied atomically"
        config.set("names/of any kind", ["你好"])
        assert config["names/of any kind"] == ["你好"] == client.config("shop")["names/of any kind"]
        other.delete("quorate/config/shop/rate")
        assert updates.get(timeout=TIMEOUT_S) and updates.get(timeout=TIMEOUT_S)["rate"] == 5
        with pytest.raises(KeyError):
            config["nothing"]


def test_invalid_settings_are_never_applied(address: str, caplog: pytest.LogCaptureFixture) -> None:
    def validate(settings: Mapping[str, Any]) -> None:
        if settings["rate"] < 1:
            raise ValueError("the rate is at least 1")

    with quorate.Client(address) as client:
        config = client.config("valid", default={"rate": 5}, validate=validate)
        config.set("rate", 6)
        with pytest.raises(ValueError, match="at least 1"):
            config.set("rate", 0)
        with pytest.raises(TypeError):
            config.set("rate", 7j)
        with caplog.at_level(logging.WARNING):
            client.put("quorate/config/valid/rate", "0")
            client.put("quorate/config/valid/rate", "seven")
            config.set("rate", 8)
        assert config["rate"] == 8
        assert (
            "the rate is at least 1" in caplog.text
            and "ignoring quorate/config/valid/rate because it is not valid JSON" in caplog.text
        )


def test_defaults_apply_when_cluster_is_unavailable(caplog: pytest.LogCaptureFixture) -> None:
    with quorate.Client("127.0.0.1:1", timeout=0.2) as client:
        assert client.config("shop", default={"debug": False})["debug"] is False
    assert "config 'shop': the cluster is unavailable" in caplog.text


async def use_asynchronously(address: str) -> None:
    async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as other:
        config = client.config("async", default={"debug": False})
        with pytest.raises(RuntimeError, match="`await` it before"):
            config["debug"]
        assert (await config)["debug"] is False
        changed = asyncio.Event()
        config.on_change(lambda settings: changed.set())

        # A disconnected client misses the compacted changes, but still gets the latest state.
        client._context.etcd.suspend()
        for number in range(5):
            revision = await other.put("quorate/config/async/debug", number)
        await other._context.etcd.compact(CompactionRequest(revision=revision))
        client._context.etcd.resume()
        async with asyncio.timeout(TIMEOUT_S):
            await changed.wait()
        assert config["debug"] == 4


def test_the_newest_state_survives_a_lost_connection_and_compaction(address: str) -> None:
    asyncio.run(use_asynchronously(address))
