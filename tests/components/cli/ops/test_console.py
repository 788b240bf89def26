"""Tests that console login links are only shown to the user who started the command."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from quorate.cli.common.admin_client import AdminRequestError
from quorate.cli.common.credentials import Credentials
from quorate.cli.ops.console import link_for_output
from quorate.node.config.address import Address


@pytest.mark.parametrize(("mode", "has_login_token"), [(0o600, True), (0o640, False), (0o604, False)])
def test_login_link_is_not_written_to_file_readable_by_others(
    tmp_path: Path, mode: int, has_login_token: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.cli.ops.console.post_json", AsyncMock(return_value=Mock(link="code")))
    file = tmp_path / "up.log"
    file.touch()
    file.chmod(mode)
    with file.open("w") as output:
        link = asyncio.run(link_for_output(Address("127.0.0.1", 4181), Credentials(), output.fileno()))
    assert link.startswith("http://127.0.0.1:4181/") and ("#" in link) == has_login_token


def test_startup_continues_if_the_node_issues_no_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.ops.console.post_json", AsyncMock(side_effect=AdminRequestError("timed out")))
    (file := tmp_path / "up.log").touch(0o600)
    with file.open("w") as output:
        link = asyncio.run(link_for_output(Address("127.0.0.1", 4181), Credentials(), output.fileno()))
    assert link == "http://127.0.0.1:4181/ (no login link: timed out; run `quorate console`)"
