"""Tests for the blocking APIs in a program that gevent has monkey-patched."""

from __future__ import annotations

import subprocess
import sys

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.paths import ROOT


@pytest.mark.integration
def test_clients_work_with_django_under_gevent(quorate_server: quorate.Server) -> None:
    command = [sys.executable, "-m", "tests.support.client.gevent_app", quorate_server.address]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=scaled(90))
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr
    assert "Traceback" not in result.stderr
