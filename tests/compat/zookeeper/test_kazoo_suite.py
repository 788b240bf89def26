"""Runs the test suite that is installed with kazoo on a three-node cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support.deadlines import scaled
from tests.support.paths import ROOT
from tests.support.programs import require_modules

TIMEOUT_S = scaled(1200)
EXPECTED_SKIPS = {"Kerberos support not available.", "Test Kerberos environ not setup."}

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(TIMEOUT_S),
]


def test_kazoo_suite_passes(tmp_path: Path, record_property: Callable[[str, int], None]) -> None:
    require_modules("eventlet", "objgraph", "puresasl")
    report = tmp_path / "report.xml"
    # An empty configuration file keeps this project's pytest settings away from kazoo's tests.
    (tmp_path / "pytest.ini").touch()
    command = [sys.executable, "-m", "pytest", "-q", "-c", "pytest.ini", f"--junit-xml={report}"]
    command += [f"--timeout={scaled(180)}"]
    command += ["-p", "pytest_timeout", "-p", "tests.support.zookeeper.kazoo_plugin"]
    command += ["--pyargs", "kazoo.tests"]
    # kazoo's leak checks count the objects of any class named TreeNode. The plugin of schemathesis imports Hypothesis,
    # which has one.
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    assert {skip.get("message") for skip in ElementTree.parse(report).iter("skipped")} <= EXPECTED_SKIPS
    skips = [case.find("skipped") is not None for case in ElementTree.parse(report).iter("testcase")]
    record_property("upstream passed", skips.count(False))
    record_property("upstream skipped", skips.count(True))
