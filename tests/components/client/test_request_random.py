"""Tests that buffered randomness is not repeated by a fork or a restored machine."""

from __future__ import annotations

import os
import time
from unittest.mock import Mock

import pytest

from quorate.client.objects.request_random import BufferedRandom


def test_numbers_cover_their_range_and_do_not_repeat() -> None:
    random = BufferedRandom()
    assert {random.randrange(-1, 2) for _ in range(1000)} == {-1, 0, 1}
    assert len({random.randrange(0, 1 << 64) for _ in range(1000)}) == 1000


@pytest.mark.parametrize(("module", "name"), [(os, "getpid"), (time, "time")])
def test_block_serves_one_process_for_a_moment(monkeypatch: pytest.MonkeyPatch, module: object, name: str) -> None:
    random = BufferedRandom()
    with monkeypatch.context() as patch:
        patch.setattr(os, "urandom", urandom := Mock(wraps=os.urandom))
        patch.setattr(time, "time", lambda: 0.0)
        random.randrange(0, 10)
        random.randrange(0, 10)
        assert urandom.call_count == 1
        patch.setattr(module, name, lambda: -1)
        random.randrange(0, 10)
        assert urandom.call_count == 2
