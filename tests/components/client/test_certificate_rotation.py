"""Tests that clients use rotated certificate files for new connections."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
import uvloop

from quorate.client.shared.config import tls_context
from tests.support.event_loops import LoopFactory, run
from tests.support.net.certificates import create_authority, is_accepted


@pytest.mark.parametrize("build", [asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_new_connections_use_rotated_files(
    tmp_path: Path, build: LoopFactory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = create_authority(tmp_path / "old"), create_authority(tmp_path / "new")
    active = shutil.copytree(old, tmp_path / "used")
    monkeypatch.chdir(active)
    context = tls_context({"ca": "ca.pem", "cert": "client-app.pem", "key": "client-app.key"})
    context.set_alpn_protocols(["h2"])
    monkeypatch.chdir(tmp_path)

    async def rotate() -> None:
        assert (await is_accepted(context, old), await is_accepted(context, new)) == (True, False)
        (active / "client-app.key").unlink()
        assert await is_accepted(context, old)
        shutil.copy(new / "client-app.key", active)
        assert await is_accepted(context, old)
        assert "cannot reload the TLS certificates" in caplog.text
        shutil.copy(new / "client-app.pem", active)
        shutil.copy(new / "ca.pem", active)
        assert (await is_accepted(context, old), await is_accepted(context, new)) == (False, True)

    run(build, rotate())
