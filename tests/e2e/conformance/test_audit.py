"""Checks that denied requests can neither fill the audit log nor hide the denials of other clients."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import pytest

from quorate.node.security.audit_log import DENIAL_BYTES_PER_CLIENT
from tests.support.conformance.driver import Driver, Refused
from tests.support.e2e.cluster import eventually

pytestmark = pytest.mark.processes

MAX_DENIAL_RECORD_BYTES = 4 << 10
LARGE_REQUESTS, SMALL_REQUESTS = 10, 1_000


@pytest.fixture(scope="module")
def node_settings() -> Mapping[str, Any]:
    return {"audit": {"requests": ["reads", "writes"]}}


def test_denials_are_bounded_counted_and_leave_room_for_other_clients(driver: Driver) -> None:
    def lines() -> list[bytes]:
        path = driver.node.data / "audit.log"
        return path.read_bytes().split(b"\n")[:-1] if path.exists() else []

    def records_from(host: str) -> list[bytes]:
        return [line for line in lines() if f'"{driver.service}"'.encode() in line and f'"{host}:'.encode() in line]

    def dropped_count() -> int:
        return sum(json.loads(line).get("dropped", 0) for line in lines())

    dropped_before = dropped_count()
    attacker = driver.connect(None, "127.0.0.2")
    for number in range(LARGE_REQUESTS + SMALL_REQUESTS):
        with pytest.raises(Refused):
            attacker.send_large_request() if number < LARGE_REQUESTS else attacker.write("key", b"")
    with pytest.raises(Refused):
        driver.connect(None, "127.0.0.3").write("key", b"")
    eventually(lambda: records_from("127.0.0.3"), "the other client's denial is recorded", every_s=0.2)
    eventually(
        lambda: len(records_from("127.0.0.2")) + dropped_count() - dropped_before == LARGE_REQUESTS + SMALL_REQUESTS,
        "every denial is recorded or counted",
        every_s=0.2,
    )
    sizes = [len(line) for line in records_from("127.0.0.2")]
    assert max(sizes) < MAX_DENIAL_RECORD_BYTES
    assert len(sizes) < SMALL_REQUESTS and sum(sizes) < 1.5 * DENIAL_BYTES_PER_CLIENT
