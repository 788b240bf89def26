"""Checks that operators learn of every service's full quota, and that deleting data ends it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.services.registry import SERVICES
from tests.support.conformance.driver import Driver, Refused, StartDriver
from tests.support.conformance.drivers import quota_settings

pytestmark = pytest.mark.processes

QUOTA_BYTES = 1 << 20


@pytest.fixture(scope="module")
def node_settings() -> Mapping[str, Any]:
    return quota_settings(QUOTA_BYTES)


def run(driver: Driver, *arguments: str) -> Result:
    return CliRunner().invoke(main, [*arguments, "--endpoint", str(driver.node.config.listen.admin)])


def quota_metric(driver: Driver, name: str) -> float:
    """Return a metric of the alert `QuorateQuotaReached`, which fires when the usage is at least the limit."""
    metrics = driver.node.get("/metrics").decode()
    [value] = re.findall(rf'quorate_quota_{name}_bytes{{service="{driver.service}"}} (.+)', metrics)
    return float(value)


def test_full_quota_raises_the_alarm_until_space_is_freed(driver: Driver) -> None:
    client, keys = driver.connect(driver.grant("ann")), list[str]()
    log_start = len(driver.node.log_text())
    with suppress(Refused):
        for number in range(20):
            client.write(f"large-{number}", b"x" * 100_000)
            keys.append(f"large-{number}")
    assert len(keys) == 11
    with pytest.raises(Refused):
        client.write("small", b"x")
    assert client.read(keys[0]) is not None

    advice = SERVICES[driver.service].quota_advice
    assert advice in driver.node.wait_for_log(f"{driver.service} has reached its storage quota", log_start)
    assert quota_metric(driver, "used") >= quota_metric(driver, "limit") == QUOTA_BYTES
    status, doctor = run(driver, "status"), run(driver, "doctor", "--json")
    assert (status.exit_code, doctor.exit_code) == (1, 1)
    checks = json.loads(doctor.output)["checks"]
    failures = [finding["message"] for check in checks if check["result"] == "fail" for finding in check["findings"]]
    for messages in (status.output.splitlines(), failures):
        assert any(f"{driver.service} is rejecting writes" in message and advice in message for message in messages)
    assert driver.node.get_json("/readyz")["ready"]

    for key in keys:
        client.delete(key)
    driver.free_deleted_entries()
    driver.node.wait_for_log(f"{driver.service} is below its storage quota again", log_start)
    client.write("small", b"x")
    assert quota_metric(driver, "used") < QUOTA_BYTES / 4
    assert run(driver, "status").exit_code == 0


def test_concurrent_writes_do_not_overshoot_the_quota(start_driver: StartDriver) -> None:
    driver = start_driver(quota_settings(QUOTA_BYTES))
    clients = [driver.connect(driver.root) for _ in range(40)]

    def write(number: int) -> None:
        with suppress(Refused):
            clients[number].write(f"large-{number}", b"x" * 400_000)

    with ThreadPoolExecutor(len(clients)) as pool:
        [*pool.map(write, range(len(clients)))]
    assert QUOTA_BYTES <= quota_metric(driver, "used") < 2 * QUOTA_BYTES
