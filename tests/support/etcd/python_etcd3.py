"""Runs python-etcd3's unmodified test suite against three-node clusters of etcd and of Quorate.

    python -m tests.support.etcd.python_etcd3      run both (takes minutes) and print the differences

docs/reference/etcd.md states the result.

The suite comes from the source distribution on PyPI, which `pip` downloads into a cache directory, so none of it is
committed. It runs in its own virtual environment because it needs old versions of its dependencies (`PINS`).

The suite has three requirements that pifpaf normally meets: a node at 127.0.0.1:2379, members with `--name pifpaf1` and
`--name pifpaf2` in their command lines, which it suspends and resumes, and etcdctl.
"""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ElementTree
from collections.abc import Mapping, Sequence
from pathlib import Path

from quorate.node.config.address import Address
from quorate.node.config.config import render_config
from tests.support.deadlines import scaled
from tests.support.etcd.servers import Etcd, EtcdApiCluster, Quorate, environment
from tests.support.paths import DOCS

DOCUMENT = DOCS / "reference" / "etcd.md"
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "quorate-python-etcd3"
RELEASE = "0.12.0"
PINS = (
    *("protobuf<3.21", "hypothesis<5", "pytest<8", "tenacity<7"),
    *("pytest-timeout", "grpcio", "mock", "six", "setuptools"),
)
"""The generated messages need protobuf 3, fixtures used with `given` need an old hypothesis, and `Lock` needs an old
tenacity. That hypothesis imports distutils, which setuptools provides.
"""
CLIENT_PORT = 2379
TEST_TIMEOUT_S = scaled(120)
SUITE_TIMEOUT_S = scaled(1200)


def prepare() -> tuple[Path, Path]:
    """Download the suite and create its environment, unless cached. Return its directory and its interpreter."""
    suite, python = CACHE / f"etcd3-{RELEASE}", CACHE / "environment" / "bin" / "python"
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", CACHE / "environment"], check=True)
    subprocess.run([python, "-m", "pip", "install", "--quiet", *PINS], check=True)
    if not suite.exists():
        fetch: list[str | Path] = [python, "-m", "pip", "download", "--quiet", "--no-binary", ":all:", "--no-deps"]
        subprocess.run([*fetch, "--dest", CACHE, f"etcd3=={RELEASE}"], check=True)
        subprocess.run(["tar", "-xzf", f"etcd3-{RELEASE}.tar.gz"], cwd=CACHE, check=True)
    return suite, python


def run_suite(peer: EtcdApiCluster, only: Sequence[str] = ()) -> dict[str, str]:
    """Run the suite against `peer`, and map each test name to "passed", "failed" or "skipped"."""
    suite, python = prepare()
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory) / "report.xml"
        command: list[str | Path] = [
            python,
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            f"--timeout={TEST_TIMEOUT_S}",
        ]
        variables = {"PYTHON_ETCD_HTTP_URL": f"http://{peer.endpoints[0]}", "TEST_ETCD_VERSION": "v3.4"}
        finished = subprocess.run(
            [*command, f"--junitxml={report}", *(only or ["tests"])],
            cwd=suite,
            env={**environment(), **variables, "PYTHONPATH": f"{suite}:{suite / 'etcd3'}"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SUITE_TIMEOUT_S,
            check=False,
        )
        (CACHE / f"{peer.name}.log").write_text(finished.stdout)
        assert report.exists(), f"the suite did not start:\n{finished.stdout}"
        return parse_outcomes(report.read_text())


def parse_outcomes(report: str) -> dict[str, str]:
    """Parse a JUnit XML report. A test counts as failed if its setup or teardown failed."""
    results: dict[str, str] = {}
    for case in ElementTree.fromstring(report).iter("testcase"):
        name = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
        tags = {child.tag for child in case}
        outcome = "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"
        results[name] = "failed" if "failed" in (outcome, results.get(name)) else outcome
    return results


def make_etcd_cluster(directory: Path) -> Etcd:
    return Etcd(directory, 3, node_name="pifpaf", first_client_port=CLIENT_PORT)


def make_quorate_cluster(directory: Path) -> Quorate:
    """Create a Quorate cluster whose configuration paths contain the `--name` arguments that the suite looks for."""
    peer = Quorate(directory, 3)
    for node in peer.cluster.nodes:
        named_link = directory / f"--name pifpaf{node.node}"
        named_link.symlink_to(node.directory)
        node.config_path = named_link / node.config_path.name
        node.config = dataclasses.replace(node.config, name=f"pifpaf{node.node}")
        node.config_path.write_text(render_config(node.config))
    first = peer.cluster.nodes[0]
    listen = dataclasses.replace(
        first.config.listen, clients={**first.config.listen.clients, "etcd": Address("127.0.0.1", CLIENT_PORT)}
    )
    first.config = dataclasses.replace(first.config, listen=listen)
    first.config_path.write_text(render_config(first.config))
    return peer


def render(etcd: Mapping[str, str], quorate: Mapping[str, str]) -> str:
    """Return a summary of both runs, followed by the tests that pass only against etcd."""
    passing = [name for name, outcome in etcd.items() if outcome == "passed"]
    differences = [f"{name}: {quorate.get(name, 'missing')}" for name in passing if quorate.get(name) != "passed"]
    summary = (
        f"Of {len(etcd)} tests of python-etcd3 {RELEASE}, {len(passing)} pass against etcd 3.4, and "
        f"{len(passing) - len(differences)} of these against Quorate."
    )
    return "\n".join([summary, *differences])


def documented_test_count() -> int:
    """Return the number of tests that the documentation says pass with this release."""
    match = re.search(rf"python-etcd3 \| {re.escape(RELEASE)} \| All (\d+) tests", DOCUMENT.read_text(encoding="utf-8"))
    assert match is not None, f"{DOCUMENT} states no result for python-etcd3 {RELEASE}"
    return int(match[1])


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="python-etcd3-") as directory:
        with make_etcd_cluster(Path(directory) / "etcd") as etcd:
            etcd_result = run_suite(etcd)
        with make_quorate_cluster(Path(directory) / "quorate") as quorate:
            quorate_result = run_suite(quorate)
    print(render(etcd_result, quorate_result))


if __name__ == "__main__":
    main()
