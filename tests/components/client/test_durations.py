"""Tests that every duration in the public API may be a `timedelta`. mypy checks that each one is converted."""

from __future__ import annotations

import inspect
import pkgutil
import re
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, is_typeddict

import pytest

import quorate
from quorate.client.consul.kv_adapter import ConsulKVClient
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient

REFERENCE = Path(__file__).parents[3] / "docs/reference/python"
DURATION = re.compile(r"(ttl|timeout|delay|interval|duration|_s|_ms): int|: (ForwardRef\(')?float")
NOT_DURATIONS = {"time_ms"}


def public_parameters() -> Iterator[tuple[str, str, object]]:
    names = [name for page in REFERENCE.glob("*.md") for name in re.findall(r"^::: (\S+)", page.read_text(), re.M)]
    items: list[Any] = [*map(pkgutil.resolve_name, names), ConsulKVClient, ZooKeeperKVClient]
    items += [getattr(quorate, name) for name in quorate.__all__]
    items = [item for item in items if hasattr(item, "__name__")]  # A type alias has no parameters.
    items += [twin for item in items if (twin := getattr(inspect.getmodule(item), f"Async{item.__name__}", None))]
    for item in items:
        members = inspect.getmembers(item) if isinstance(item, type) and not is_typeddict(item) else [("", item)]
        for name, member in members:
            # The client constructs its recipes, their results and its readers, and a manager its transactions.
            is_constructed = not re.search(r"recipes|jobs|kv\.|cron|Reader|GlobalTransaction", repr(item))
            if not name.startswith("_") or name == "__call__" or (name == "__init__" and is_constructed):
                for parameter, hint in getattr(member, "__annotations__", {}).items():
                    yield f"{item.__name__}.{name}", parameter, getattr(hint, "__name__", hint)


def test_no_public_duration_is_only_a_number() -> None:
    parameters = {
        f"{owner} {name}: {hint}" for owner, name, hint in public_parameters() if name not in {"return", *NOT_DURATIONS}
    }
    assert "Client.lock ttl: Duration" in parameters
    parameters -= {"Participant.begin timeout: float", "InDoubt.__init__ age: float"}  # The application receives these.
    assert sorted(text for text in parameters if DURATION.search(text) and "timedelta" not in text) == []


class Stock(quorate.Object):
    items: int = 0


def test_clients_accept_timedeltas() -> None:
    long, short = timedelta(minutes=1), timedelta(milliseconds=1)
    settings = {"objects.idempotency_retention_s": timedelta(hours=1)}
    with quorate.Server(objects=[Stock], settings=settings) as server:
        with quorate.Client(server.address, timeout=long) as client, client.lease(long):
            with client.lock("a", ttl=long, timeout=long), client.semaphore("a", limit=1, ttl=long, timeout=long):
                assert client.barrier("a").wait(long) and client.limiter("a", limit=1, per=long).hit()
            with pytest.raises(quorate.QueueEmpty, match=r"0\.001 s"):
                client.queue("a", ttl=long).get(short)
        with quorate.Objects(server.objects, timeout=long) as objects:
            assert objects.get(Stock, "a", max_age=long).items == 0
        server.advance_time(short, timeout=long)
