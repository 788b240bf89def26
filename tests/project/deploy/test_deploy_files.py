"""Tests that Prometheus and systemd accept the files in `deploy/`, and that the alerts fire when they should.

`tests/e2e/test_deployment.py` checks that nodes export the metrics that these files use.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.deploy_metrics import DEPLOY

ALERT_TESTS = Path(__file__).with_name("alerts.yml")


def promtool(*arguments: str | Path) -> None:
    result = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.integration
@pytest.mark.needs("promtool")
def test_every_alert_fires_in_its_rule_test() -> None:
    promtool("test", "rules", ALERT_TESTS)
    alerts = re.findall(r"alert: (\w+)", (DEPLOY / "alerts.yml").read_text())
    assert {*alerts} == {*re.findall(r"\bQuorate\w+", ALERT_TESTS.read_text())}, (
        "every alert needs a test in which it fires"
    )


def test_alert_runbook_links_point_to_existing_headings() -> None:
    rules = (DEPLOY / "alerts.yml").read_text()
    runbooks = re.findall(r"runbook: (\S+)#(\S+)", rules)
    assert len(runbooks) == rules.count("- alert: "), "every alert needs a runbook"
    for page, anchor in runbooks:
        headings = re.findall(r"^#+ (.*)", (DEPLOY.parent / page).read_text(encoding="utf-8"), re.MULTILINE)
        assert anchor in {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}, page


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("name", ["prometheus.yml", "prometheus-up.yml"])
def test_prometheus_configuration_is_valid(tmp_path: Path, name: str) -> None:
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    for file in re.findall(r"^[^#\n]*_file: ([^}\n]+)", (DEPLOY / name).read_text(), re.MULTILINE):
        (tmp_path / "deploy" / file).parent.mkdir(exist_ok=True)
        (tmp_path / "deploy" / file).touch()
    promtool("check", "config", tmp_path / "deploy" / name)


@pytest.mark.needs("promtool")
def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    panels = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    panels = [panel for entry in panels for panel in (entry["panels"] if entry["type"] == "row" else [entry])]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    assert len(queries) > 10
    expanded_queries = [
        expression.replace("$cluster", "shop").replace("$__rate_interval", "1m") for expression in queries
    ]
    rules = [{"record": f"asked:{number}", "expr": expression} for number, expression in enumerate(expanded_queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "asked", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize("name", ["quorate.service", "quorate-agent.service"])
def test_systemd_unit_is_valid(tmp_path: Path, name: str) -> None:
    unit = (DEPLOY / name).read_text()
    assert "ExecStart=/opt/quorate/bin/quorate " in unit
    (tmp_path / name).write_text(unit.replace("/opt/quorate/bin/quorate", "/bin/true"))
    result = subprocess.run(["systemd-analyze", "verify", "--man=no", tmp_path / name], capture_output=True, text=True)
    assert (result.returncode, result.stdout + result.stderr) == (0, "")
