"""Clients are served while packets between real hosts are dropped, which causes neither errors nor resets.

The test runs the scenario of `bench/failover.py`: five nodes, each in its own network namespace. It checks the outcome
of the calls. The benchmark and the simulator check the length of the stalls.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.deadlines import scaled
from tests.support.doc_pages import NEW_NAMESPACES
from tests.support.paths import ROOT
from tests.support.programs import require_namespaces, require_program

pytestmark = [pytest.mark.processes, pytest.mark.needs("ip", "nsenter", "setpriv"), pytest.mark.timeout(scaled(300))]


def test_clients_are_served_while_the_leaders_zone_is_silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_namespaces()
    if not os.access("/dev/net/tun", os.W_OK):
        pytest.skip("needs write access to /dev/net/tun")
    monkeypatch.setenv("PATH", str(Path(require_program("ip")).parent), prepend=os.pathsep)
    output = tmp_path / "results.json"
    options = ["--only=stalls", "--systems=quorate", "--round-trips=1", "--faults=silent-zone", f"--json={output}"]

    subprocess.run([*NEW_NAMESPACES, sys.executable, str(ROOT / "bench" / "failover.py"), *options], check=True)

    stalls = json.loads(output.read_text())["network_faults"][0]["stalls"]
    for kind in ("read", "write", "watch", "object call", "object watch"):
        assert stalls[kind]["has_recovered"], stalls
        # Only a write that was in flight may fail, because it is not safe to repeat.
        assert set(stalls[kind]["errors"]) <= ({"OutcomeUnknown"} if kind == "write" else set()), stalls
