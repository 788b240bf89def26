"""Runs py-consul's own test suite against Quorate. It is written for Consul 1.20 and newer.

Only the source distribution contains the tests, so pip downloads it into a cache directory.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.deadlines import scaled
from tests.support.etcd.python_etcd3 import parse_outcomes
from tests.support.paths import ROOT
from tests.support.programs import require_modules

RELEASE = "1.8.0"
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "quorate-py-consul"
API_MODULES = ("acl", "agent", "catalog", "event", "health", "kv", "operator", "session", "snapshot", "status", "txn")
MODULES = (*(f"api/test_{name}" for name in API_MODULES), "api/test_acl_templated_policy", "test_aio", "test_std")
"""The other modules need no server, or test the service mesh, config entries, coordinates and prepared queries."""
OUT_OF_SCOPE = {
    "TestConsulAcl.test_acl_auth_method_crud": "auth methods",
    "TestConsulAcl.test_acl_binding_rule_crud": "auth methods",
    "TestAgent.test_agent_service_register_kind_proxy_locality": "service mesh",
    "TestCatalog.test_catalog_gateway_services": "service mesh",
    "TestHealth.test_health_ingress": "service mesh",
    "TestHealth.test_health_service_peer": "peering",
    "TestAgent.test_agent_checks": "registering scripts through the API, which would let clients run programs",
    "TestAgent.test_agent_token_set": "the replication token, which only federated datacenters use",
    "TestAgent.test_agent_service_connect": "service mesh",
    "TestCatalog.test_catalog_service_peer_unknown": "peering",
    "TestHealth.test_health_connect": "service mesh",
    "TestOperator.test_autopilot_configuration": "CleanupDeadServers: Quorate never removes a member by itself",
}
"""Maps each test that passes only on Consul to the feature that it needs."""
TIMEOUT_S = scaled(1200)

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(TIMEOUT_S),
]


@pytest.fixture(scope="module")
def suite(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of the client and its tests."""
    archive = CACHE / f"py_consul-{RELEASE}.tar.gz"
    pip = [sys.executable, "-m", "pip", "--quiet"]
    if not archive.exists():
        download = ["download", "--no-deps", "--no-binary=py-consul", f"--dest={CACHE}", f"py-consul=={RELEASE}"]
        subprocess.run([*pip, *download], check=True)
    if not (CACHE / "plugins").exists():
        # In this project's environment, pytest would load the plugin for every test run.
        subprocess.run([*pip, "install", "--no-deps", f"--target={CACHE / 'plugins'}", "pytest-asyncio"], check=True)
    directory = tmp_path_factory.mktemp("py-consul")
    subprocess.run(["tar", "-xzf", archive], cwd=directory, check=True)
    suite = directory / f"py_consul-{RELEASE}"
    (suite / "conftest.py").unlink()
    (suite / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\n")
    # Both projects have a package named `tests`, and the plugin imports this project's helpers from it.
    shutil.copytree(ROOT / "tests" / "support", suite / "tests" / "support")
    return suite


def test_every_test_in_scope_passes(suite: Path, tmp_path: Path, record_property: Callable[[str, int], None]) -> None:
    require_modules("aiohttp", "requests")
    report = tmp_path / "report.xml"
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--show-capture=no", f"--junit-xml={report}"]
    command += [f"--timeout={scaled(90)}", "-p", "tests.support.consul.py_consul_plugin"]
    command += ["-p", "pytest_timeout", "-p", "pytest_asyncio.plugin"]  # The other plugins are slow to import.
    command += [f"--basetemp={tmp_path / 'agents'}", *(f"tests/{module}.py" for module in MODULES)]
    path = os.pathsep.join(filter(None, [str(CACHE / "plugins"), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=suite, env=environment, check=False)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, "the suite did not run to its end"
    outcomes = parse_outcomes(report.read_text())
    assert {name for name, outcome in outcomes.items() if outcome != "passed"} == OUT_OF_SCOPE.keys()
    record_property("upstream passed", len(outcomes) - len(OUT_OF_SCOPE))
    record_property("upstream failed for unsupported features", len(OUT_OF_SCOPE))
