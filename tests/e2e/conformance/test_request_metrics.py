"""Checks that every service measures its requests, and tells its own failures from those of its clients."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from prometheus_client.parser import text_string_to_metric_families

from quorate.node.admin.server import CACHE_TTL_MS
from quorate.services.registry import SERVICES
from tests.support.conformance.driver import Client, Driver, Refused, StartDriver
from tests.support.conformance.drivers import quota_settings, running_drivers
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually, pause

pytestmark = pytest.mark.processes

DURATIONS = "quorate_request_duration_seconds"
ERRORS = "quorate_request_errors_total"
SERVER_FAULTS = "quorate_request_server_faults_total"


def scrape(driver: Driver) -> str:
    pause(2 * CACHE_TTL_MS / 1000)
    return driver.node.get("/metrics").decode()


def total(driver: Driver, name: str, **labels: str) -> float:
    """Return the sum of the service's samples that have this name and these labels."""
    samples = [sample for family in text_string_to_metric_families(scrape(driver)) for sample in family.samples]
    labels["service"] = driver.service
    return sum(sample.value for sample in samples if sample.name == name and labels.items() <= sample.labels.items())


def test_each_request_is_measured_once(driver: Driver) -> None:
    client = driver.connect(driver.root)
    client.write("measured", b"value")
    count, sum_s, errors = (total(driver, name) for name in (f"{DURATIONS}_count", f"{DURATIONS}_sum", ERRORS))
    for _ in range(7):
        client.read("measured")
    client.delete("measured")
    assert total(driver, f"{DURATIONS}_count") == count + 8
    assert total(driver, f"{DURATIONS}_sum") > sum_s
    assert total(driver, ERRORS) == errors
    assert total(driver, f"{DURATIONS}_count", operation="other") == 0


def test_invalid_request_is_the_fault_of_the_client(driver: Driver) -> None:
    client = driver.connect(driver.root)
    errors, server_errors = (total(driver, ERRORS, fault=fault) for fault in ("client", "server"))
    with pytest.raises(Refused):
        client.send_failing_request()
    assert total(driver, ERRORS, fault="client") == errors + 1
    assert total(driver, ERRORS, fault="server") == server_errors


def test_write_at_the_quota_is_the_fault_of_the_server(start_driver: StartDriver) -> None:
    driver = start_driver(quota_settings(1 << 20))
    client = driver.connect(driver.root)
    errors = total(driver, ERRORS, fault="server")
    assert f'{SERVER_FAULTS}{{service="{driver.service}"}} ' in scrape(driver), "the series precedes the first failure"
    with pytest.raises(Refused):
        for number in range(100):
            client.write(f"large-{number}", b"x" * 200_000)
    assert total(driver, ERRORS, fault="server") == total(driver, SERVER_FAULTS) == errors + 1


def test_write_without_a_quorum_is_the_fault_of_the_server(tmp_path: Path) -> None:
    def fail_to_write(driver: Driver, client: Client) -> None:
        errors = total(driver, ERRORS, fault="server")
        with pytest.raises((Refused, OSError)):
            client.write("lost", b"value")
        eventually(lambda: total(driver, ERRORS, fault="server") == errors + 1, f"{driver.service} counts the error")

    settings = {"timing": {"election_timeout_ms": 3_000}}
    with running_drivers(tmp_path, [*SERVICES], settings, node_count=2) as drivers, ThreadPoolExecutor() as pool:
        first = next(iter(drivers.values()))
        eventually(
            lambda: re.search(r'peer_round_trip_seconds_count{peer="1"} [1-9]', scrape(first)),
            "a round trip to the other node was measured",
        )
        clients = [driver.connect(driver.root) for driver in drivers.values()]
        first.cluster.nodes[1].kill()
        list(pool.map(fail_to_write, drivers.values(), clients))


def test_oversized_or_undecodable_grpc_request_is_the_fault_of_the_client(tmp_path: Path) -> None:
    """Their codes are those of server faults. Counted as such, they would let any client raise a critical alert."""
    with running_drivers(tmp_path, ["etcd"], {}) as drivers:
        driver = drivers["etcd"]
        before = total(driver, ERRORS, fault="client"), total(driver, SERVER_FAULTS)
        with grpc.insecure_channel(str(driver.node.config.listen["etcd"])) as channel:
            call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/etcdserverpb.KV/Range")
            for message in (b"\xff", bytes(3 << 20)):
                with pytest.raises(grpc.RpcError):
                    call(message, timeout=READY_TIMEOUT_S)
        assert (total(driver, ERRORS, fault="client"), total(driver, SERVER_FAULTS)) == (before[0] + 2, before[1])
