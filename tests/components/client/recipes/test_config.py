"""Tests for the live configuration recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import logging
import queue
import sys
from collections.abc import Callable, Mapping
from typing import Any

import pytest

import quorate
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.earlier_client import EarlierClient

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


DEFAULT = {"rollout": 0, "payments_enabled": True}
NOT_JSON = [b"False", b"", b'"\xff"', b"NaN", b"[1e999]", b"9" * 5000, b"[" * 100_000, b"[" * 900 + b"]" * 900]


def check_rollout(settings: Mapping[str, Any]) -> None:
    if not 0 <= settings["rollout"] <= 100:
        raise ValueError("rollout must be between 0 and 100")


def check_order(settings: Mapping[str, Any]) -> None:
    if settings["low"] > settings["high"]:
        raise ValueError("low is above high")


def test_default_applies_during_an_outage_only_if_that_is_tolerated(caplog: pytest.LogCaptureFixture) -> None:
    with quorate.Client("127.0.0.1:1", timeout=0.1) as client:
        with pytest.raises(quorate.Unavailable):
            client.config("shop", default={"debug": False})["debug"]
        assert client.config("shop", default={"debug": False}, tolerate_outage=True)["debug"] is False
    assert "config 'shop': the cluster is unavailable" in caplog.text


def test_starting_process_raises_until_the_stored_settings_are_repaired(address: str) -> None:
    with quorate.Client(address) as client:
        client.config("start").update(rollout=500, payments_enabled=False)
        config = client.config("start", default=DEFAULT, validate=check_rollout)
        for _ in range(2):
            with pytest.raises(ValueError, match=r"config 'start'.*between 0 and 100"):
                config["payments_enabled"]
        with pytest.raises(ValueError, match=r"^rollout must be"):
            config.update(rollout=400)
        config.update(rollout=10)
        assert config == {"rollout": 10, "payments_enabled": False} and config.is_loaded


def test_infinity_that_an_old_client_stored_is_read_but_nan_is_not(address: str) -> None:
    with quorate.Client(address) as client:
        client.put("quorate/config/infinite/range", "[-Infinity, Infinity]")  # as stored by commit 5652e788
        assert client.config("infinite")["range"] == [float("-inf"), float("inf")]
        client.put("quorate/config/nan/rate", "NaN")
        with pytest.raises(ValueError, match="NaN is not a number"):
            client.config("nan")["rate"]


def test_async_client_repairs_a_value_that_is_not_json(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client:
            await client.put("quorate/config/repair/payments_enabled", "False")
            with pytest.raises(ValueError, match="'payments_enabled' is not valid JSON"):
                await client.config("repair", default=DEFAULT)
            config = client.config("repair", default=DEFAULT, validate=check_rollout)
            await config.update(payments_enabled=False)
            assert config["payments_enabled"] is False

    asyncio.run(main())


@pytest.mark.integration
def test_tolerated_outage_does_not_keep_defaults_beside_invalid_settings(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address, timeout=0.3) as client, quorate.AsyncClient(address) as other:
            await other.config("late").update(rollout=500, payments_enabled=False)
            client._context.etcd.suspend()
            config = await client.config("late", default=DEFAULT, validate=check_rollout, tolerate_outage=True)
            changes: asyncio.Queue[Mapping[str, Any]] = asyncio.Queue()
            config.on_change(changes.put_nowait)
            client._context.etcd.resume()
            async with asyncio.timeout(TIMEOUT_S):
                with pytest.raises(ValueError, match="between 0 and 100"):
                    while config["payments_enabled"]:  # noqa: ASYNC110 - no callback reports invalid settings
                        await asyncio.sleep(0.01)
                await other.config("late").update(rollout=1)
                assert await changes.get() == {"rollout": 1, "payments_enabled": False}

    asyncio.run(main())


def test_no_stored_value_stops_later_changes(address: str) -> None:
    def validate(settings: Mapping[str, Any]) -> None:
        if settings["rollout"] == "exit":
            sys.exit(1)
        if settings["rollout"] == "cancel":
            raise asyncio.CancelledError
        check_rollout(settings)

    with quorate.Client(address) as client:
        config = client.config("odd", default={"step": -1}, validate=validate)
        config.update(rollout=10)
        updates: queue.Queue[Mapping[str, Any]] = queue.Queue()
        config.on_change(updates.put)
        for step, value in enumerate([*NOT_JSON, b"500", b"null", b'"exit"', b'"cancel"']):
            client.put("quorate/config/odd/rollout", value)
            client.put("quorate/config/odd/step", step)
            assert updates.get(timeout=TIMEOUT_S) == {"rollout": 10, "step": step}, value[:20]
        client.delete("quorate/config/odd/step")
        assert updates.get(timeout=TIMEOUT_S) == {"rollout": 10, "step": -1}
        client.put(b"quorate/config/odd/\xff\n", "{")
        config.update({"rollout": 20, "": 1})
        config.set("\udcff\n", 2)
        assert config == {"rollout": 20, "step": -1, "": 1, "\udcff\n": 2}


def test_rejected_update_is_never_adopted_in_part(address: str) -> None:
    with quorate.Client(address) as client:
        config, unchecked = client.config("part", default=DEFAULT, validate=check_rollout), client.config("part")
        config.update(banner="old")
        unchecked.update(rollout=500, banner="new")
        unchecked.update(payments_enabled=False)
        assert config == {"rollout": 0, "banner": "old", "payments_enabled": False}
        unchecked.update(rollout=50)
        assert config == {"rollout": 50, "banner": "new", "payments_enabled": False}


@pytest.mark.parametrize("is_running", [True, False])
def test_invalid_stored_values_block_no_valid_update(address: str, is_running: bool) -> None:
    def validate(settings: Mapping[str, Any]) -> None:
        check_rollout(settings)
        check_order(settings)

    name, default = f"blocked {is_running}", {**DEFAULT, "low": 0, "high": 100}
    with quorate.Client(address) as client, quorate.Client(address) as other:
        config = client.config(name, default=default, validate=validate)
        if is_running:
            assert config.is_loaded
        for change in ({"rollout": 500}, {"high": 40}, {"low": 200}):
            other.config(name).update(change)
        config.update(payments_enabled=False)
        with pytest.raises(ValueError, match="low is above high"):
            config.update(rollout=10, low=60)
        config.update(rollout=10)
        config.update(low=30)
        assert config == {"rollout": 10, "payments_enabled": False, "low": 30, "high": 40}


def test_rejected_deletion_blocks_no_later_change(address: str) -> None:
    with quorate.Client(address) as client:
        config = client.config("deletion", default={"low": 0, "high": 10}, validate=check_order)
        config.update(low=50, high=60)
        client.delete("quorate/config/deletion/high")
        client.config("deletion").update(payments_enabled=False)
        assert config == {"low": 50, "high": 60, "payments_enabled": False}


def test_valid_change_that_arrives_together_with_an_invalid_one_is_adopted(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as other:
            config = await client.config("together", default=DEFAULT, validate=check_rollout)
            changes: asyncio.Queue[Mapping[str, Any]] = asyncio.Queue()
            config.on_change(changes.put_nowait)
            client._context.etcd.suspend()
            await other.config("together").update(rollout=500, banner="new")
            await other.config("together").update(payments_enabled=False)
            await other._context.etcd.compact(CompactionRequest(revision=await other.put("later", 1)))
            client._context.etcd.resume()
            assert await asyncio.wait_for(changes.get(), TIMEOUT_S) == {"rollout": 0, "payments_enabled": False}

    asyncio.run(main())


def test_stored_value_replaces_an_equal_value_of_another_type(address: str) -> None:
    with quorate.Client(address) as client:
        config = client.config("types", default={"limit": False})
        updates: queue.Queue[Mapping[str, Any]] = queue.Queue()
        config.on_change(updates.put)
        config.update(limit=0)
        assert type(config["limit"]) is type(updates.get(timeout=TIMEOUT_S)["limit"]) is int


def test_callers_and_validators_cannot_change_the_cached_values(address: str) -> None:
    default: dict[str, Any] = {"hosts": {"eu": []}}
    with quorate.Client(address) as client:
        config = client.config("copies", default=default, validate=lambda new: new["hosts"]["eu"].append("validator"))
        default["hosts"]["eu"].append("owner")
        config["hosts"]["eu"].append("reader")
        assert config == {"hosts": {"eu": []}}
        config.update(hosts={"eu": ["a"]})
        snapshot = config.current
        snapshot["hosts"]["eu"].append("reader")
        assert snapshot == config == client.config("copies") == {"hosts": {"eu": ["a"]}}


def test_concurrent_updates_do_not_combine_into_invalid_settings(address: str) -> None:
    with quorate.Client(address) as client, quorate.Client(address) as other:

        def validate_during_another_update(settings: Mapping[str, Any]) -> None:
            if settings == {"low": 60, "high": 100}:
                other.config("race", default={"low": 0, "high": 100}, validate=check_order).update(high=40)
            check_order(settings)

        config = client.config("race", default={"low": 0, "high": 100}, validate=validate_during_another_update)
        with pytest.raises(ValueError, match="low is above high"):
            config.update(low=60)
        assert other.get("quorate/config/race/low") is None and other.config("race") == {"high": 40}


@pytest.mark.integration
def test_update_that_always_conflicts_ends_after_the_timeout(address: str) -> None:
    with quorate.Client(address, timeout=scaled(0.5)) as client, quorate.Client(address) as other:

        def interfere(settings: Mapping[str, Any]) -> None:
            if "mine" in settings:
                other.put("quorate/config/busy/theirs", 1)

        with pytest.raises(quorate.Unavailable, match="was not updated"):
            client.config("busy", validate=interfere).update(mine=1)
        assert other.get("quorate/config/busy/mine") is None


def test_new_update_does_not_pass_one_that_waits_for_its_turn(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client, client.lease(60) as lease, asyncio.timeout(TIMEOUT_S):
            await client.put("quorate/config/turns%line/older", "", lease=lease)
            config = await client.config("turns", validate=lambda settings: None)
            async with client.watch("quorate/config/turns%line/", prefix=True) as line:
                update = asyncio.create_task(config.update(step=1))
                await anext(line)
                assert await client.get("quorate/config/turns/step") is None
                await client.delete("quorate/config/turns%line/older")
                await update
                assert config == {"step": 1} and [(await anext(line)).entry for _ in range(2)] == [None, None]

    asyncio.run(main())


@pytest.mark.integration
def test_concurrent_valid_updates_of_many_settings_all_succeed(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as first, quorate.AsyncClient(address) as second:
            for start in range(0, 1200, 100):
                await first.config("many").update({f"old {number}": number for number in range(start, start + 100)})
            configs = [
                client.config("many", validate=lambda settings: settings["old 999"]) for client in (first, second)
            ]
            await asyncio.gather(*(configs[number % 2].set(f"new {number}", number) for number in range(10)))
        async with quorate.AsyncClient(address) as client:
            assert len(await client.config("many")) == 1210

    asyncio.run(main())


@pytest.mark.integration
def test_settings_are_shared_with_the_earlier_client(
    address: str, earlier_client: Callable[[str], EarlierClient]
) -> None:
    old = earlier_client(address)
    old.run("config = client.config('both'); config.update(low=1, high=5)")
    with quorate.Client(address) as client:
        config = client.config("both", validate=check_order)
        with pytest.raises(ValueError, match="low is above high"):
            config.update(low=6)
        config.update(low=5)
        eventually(lambda: old.run("dict(config)") == {"low": 5, "high": 5}, "the update")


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
