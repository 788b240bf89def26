"""Tests that console login links are only shown to the user who started the command."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.ops.console import link_for_output
from quorate.node.config.address import Address


@pytest.mark.parametrize(("mode", "has_login_token"), [(0o600, True), (0o640, False), (0o604, False)])
def test_login_link_is_not_written_to_file_readable_by_others(tmp_path: Path, mode: int, has_login_token: bool) -> None:
    file = tmp_path / "up.log"
    file.touch()
    file.chmod(mode)
    with file.open("w") as output:
        link = link_for_output(Address("127.0.0.1", 4181), "a-secret-of-operators", output.fileno())
    assert link.startswith("http://127.0.0.1:4181/") and ("#" in link) == has_login_token
