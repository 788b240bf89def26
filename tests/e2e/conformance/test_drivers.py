"""Checks that every service has a driver, and that the driver does what the other tests rely on."""

from __future__ import annotations

import pytest

from quorate.services.registry import SERVICES
from tests.support.conformance.driver import Driver, Refused
from tests.support.conformance.drivers import DRIVERS

pytestmark = pytest.mark.processes


def test_every_service_has_a_driver() -> None:
    assert DRIVERS.keys() == SERVICES.keys(), "add the service to tests/support/conformance/drivers.py"


def test_user_writes_reads_and_deletes(driver: Driver) -> None:
    client = driver.connect(driver.grant("ann"))
    for value in (b"small", b"large" * 50_000):
        client.write("entry", value)
        assert client.read("entry") == value
    client.delete("entry")
    assert client.read("entry") is None
    client.create_many(["first", "second"], b"value")
    assert client.read("second") == b"value"


def test_invalid_and_anonymous_requests_are_refused(driver: Driver) -> None:
    with pytest.raises(Refused):
        driver.connect(driver.root).send_failing_request()
    with pytest.raises(Refused):
        driver.connect(None, "127.0.0.2").send_large_request()
    with pytest.raises(Refused):
        driver.connect(None).write("anonymous", b"")
