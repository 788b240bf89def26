"""Tests that locks and elections are shared with the client of an earlier release."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.e2e.cluster import eventually
from tests.support.earlier_client import EarlierClient

pytestmark = [pytest.mark.processes, pytest.mark.integration]


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_lock_passes_between_both_clients(
    start: Callable[[str], str], earlier_client: Callable[[str], EarlierClient], kind: str
) -> None:
    earlier = earlier_client(address := start("quorate"))
    with quorate.Client(address) as client:
        with (lock := getattr(client, kind)("beside")):
            first_token = lock.token
            earlier.start(f"lock = client.{kind}('beside')\nlock.acquire()")
            eventually(lock.waiters, "the earlier client waits")
        second_token = earlier.result()
        with pytest.raises(quorate.NotAcquired):
            lock.acquire(0)
        earlier.start("import time\nwhile not lock.waiters(): time.sleep(0.01)\nlock.release()")
        assert first_token < second_token < lock.acquire(TIMEOUT_S)
