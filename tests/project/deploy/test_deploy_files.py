"""Prometheus and systemd take the files of deploy/ as they are, and alerts fire when they should.

That nodes have the metrics which these files name is seen in tests/e2e/test_deployment.py.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.deploy_metrics import DEPLOY

TESTS = Path(__file__).with_name("alerts.yml")
DEBIAN = "is not here; scripts/install-peers.sh installs it"
needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason=f"promtool {DEBIAN}")
needs_systemd = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not here")


def promtool(*arguments: str | Path) -> None:
    said = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert said.returncode == 0, said.stdout + said.stderr


@needs_promtool
def test_alerts_fire_when_they_should() -> None:
    promtool("test", "rules", TESTS)
    alerts = re.findall(r"alert: (\w+)", (DEPLOY / "alerts.yml").read_text())
    assert {*alerts} == {*re.findall(r"\bQuorate\w+", TESTS.read_text())}, "each of them has been seen to fire"


def test_alerts_say_where_to_read_on() -> None:
    for page, anchor in re.findall(r"runbook: (\S+)#(\S+)", (DEPLOY / "alerts.yml").read_text()):
        headings = re.findall(r"^#+ (.*)", (DEPLOY.parent / page).read_text(encoding="utf-8"), re.MULTILINE)
        assert anchor in {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}, page


@needs_promtool
@pytest.mark.parametrize("name", ["prometheus.yml", "prometheus-up.yml"])
def test_prometheus_takes_the_configuration(tmp_path: Path, name: str) -> None:
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    for file in re.findall(r"^[^#\n]*_file: ([^}\n]+)", (DEPLOY / name).read_text(), re.MULTILINE):
        (tmp_path / "deploy" / file).parent.mkdir(exist_ok=True)
        (tmp_path / "deploy" / file).touch()
    promtool("check", "config", tmp_path / "deploy" / name)


@needs_promtool
def test_the_dashboard_asks_what_prometheus_understands(tmp_path: Path) -> None:
    panels = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    asked = [target["expr"] for panel in panels for target in panel["targets"]]
    assert len(asked) > 10
    plain = [expression.replace("$cluster", "shop").replace("$__rate_interval", "1m") for expression in asked]
    rules = [{"record": f"asked:{number}", "expr": expression} for number, expression in enumerate(plain)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "asked", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")


@needs_systemd
def test_systemd_takes_the_unit(tmp_path: Path) -> None:
    unit = (DEPLOY / "quorate.service").read_text()
    assert "ExecStart=/opt/quorate/bin/quorate " in unit
    (tmp_path / "quorate.service").write_text(unit.replace("/opt/quorate/bin/quorate", "/bin/true"))
    said = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", tmp_path / "quorate.service"], capture_output=True, text=True
    )
    assert (said.returncode, said.stdout + said.stderr) == (0, "")
