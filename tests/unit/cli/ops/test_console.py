"""Links that log in are for whoever has started the command."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.ops.console import printed_link
from quorate.node.config.address import Address


@pytest.mark.parametrize(("mode", "logs_in"), [(0o600, True), (0o640, False), (0o604, False)])
def test_a_link_that_logs_in_is_not_left_where_others_can_read(tmp_path: Path, mode: int, logs_in: bool) -> None:
    file = tmp_path / "up.log"
    file.touch()
    file.chmod(mode)
    with file.open("w") as output:
        link = printed_link(Address("127.0.0.1", 4181), "a-secret-of-operators", output.fileno())
    assert link.startswith("http://127.0.0.1:4181/") and ("#" in link) == logs_in
