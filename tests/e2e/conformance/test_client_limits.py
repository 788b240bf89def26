"""Checks that one client cannot use up a service's connections or watches, and that a proxy can use nearly all."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from tests.support.conformance.driver import Client, Credential, Driver, Refused
from tests.support.conformance.drivers import ObjectsClient

pytestmark = pytest.mark.processes

MAX_CONNECTIONS = 40
PROXY = "127.0.0.9"
ATTACKER_ADDRESSES: Mapping[str, Callable[[int], str]] = {
    "one address": lambda number: "127.0.0.2",
    "many addresses": lambda number: f"127.0.1.{number + 1}",
    "the same proxy": lambda number: PROXY,
}


@pytest.fixture(scope="module")
def node_settings() -> Mapping[str, Any]:
    return {
        "limits": {"max_connections": MAX_CONNECTIONS, "memory_bytes": 256 << 20},
        "objects": {"idempotency_cache_bytes": 1 << 20},
    }


def connect_and_watch(driver: Driver, credential: Credential, source: str) -> Client:
    client = driver.connect(credential, source)
    assert client.read("watched") is not None
    client.watch("watched")
    return client


def assert_notified(driver: Driver, writer: Client, watchers: list[Client]) -> None:
    writer.write("watched", b"new" + (writer.read("watched") or b""))
    for watcher in watchers:
        watcher.wait_for_change()


@pytest.mark.parametrize("attack", ATTACKER_ADDRESSES)
def test_anonymous_clients_displace_neither_a_proxy_nor_new_users(driver: Driver, attack: str) -> None:
    ann, bob = driver.grant("ann"), driver.grant("bob")
    driver.connect(ann).write("watched", b"old")
    driver.close_clients()
    watchers = [connect_and_watch(driver, ann, PROXY) for _ in range(MAX_CONNECTIONS * 7 // 10)]
    # Enough to use up ZooKeeper's sessions too, which outlive their connections.
    for number in range(3 * MAX_CONNECTIONS):
        with suppress(Refused, OSError):
            driver.connect(None, ATTACKER_ADDRESSES[attack](number)).hold()
    watchers.append(connect_and_watch(driver, bob, PROXY))
    assert_notified(driver, driver.connect(bob, PROXY), watchers)


@pytest.mark.parametrize("attack", ATTACKER_ADDRESSES)
def test_one_user_leaves_room_for_another(driver: Driver, attack: str) -> None:
    ann, eve = driver.grant("ann"), driver.grant("eve")
    driver.connect(ann).write("watched", b"old")
    for number in range(MAX_CONNECTIONS + 10):
        with suppress(Refused, OSError):
            connect_and_watch(driver, eve, ATTACKER_ADDRESSES[attack](number))
    watchers = [connect_and_watch(driver, ann, PROXY) for _ in range(MAX_CONNECTIONS // 4)]
    assert_notified(driver, driver.connect(ann, PROXY), watchers)


@pytest.mark.parametrize("service", ["zookeeper", "etcd"])
def test_one_user_leaves_watch_memory_for_another(driver: Driver) -> None:
    ann, eve = driver.grant("ann"), driver.grant("eve")
    writer = driver.connect(ann)
    writer.write("watched", b"old")
    for client in [driver.connect(eve, PROXY) for _ in range(5)]:
        for key_bytes in (1_000_000, 100_000, 10_000, 1_000, 1):
            for number in range(20):
                try:
                    client.watch(f"{number}".ljust(key_bytes, "k"))
                except Refused as error:
                    if error.args != (ErrorCode.NO_NODE,):  # ZooKeeper sets a watch on a missing znode too.
                        break
    assert_notified(driver, writer, [connect_and_watch(driver, ann, PROXY) for _ in range(3)])


@pytest.mark.parametrize("service", ["objects"])
def test_one_user_leaves_cached_results_for_another(driver: Driver) -> None:
    ann, eve = (ObjectsClient(driver.dial(), driver.grant(user)) for user in ("ann", "eve"))

    def echo(client: ObjectsClient, key: str, value: str) -> None:
        client.extra_headers = {"idempotency-key": key}
        assert client.call("POST", "/entry/cached/echo", {"value": value}) == value

    with pytest.raises(Refused, match="idempotency keys is full"):
        for number in range(10):
            echo(eve, f"eve-{number}", "v" * 400_000)
    for number in range(20):
        echo(ann, f"ann-{number}", "v")
    before = ann.read("cached")
    echo(eve, "eve-0", "v" * 400_000)
    assert ann.read("cached") == before, "a retry must not run again"
