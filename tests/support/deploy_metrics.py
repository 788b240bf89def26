"""Checks that a node exports the metrics that the files in `deploy/` use."""

from __future__ import annotations

import re

from tests.support.paths import ROOT

DEPLOY = ROOT / "deploy"


def missing_metrics(metrics_page: str) -> set[str]:
    """Return the metrics and `quorate_service_value` names in the alerts or dashboard that `metrics_page` lacks."""
    deploy_text = "".join((DEPLOY / name).read_text(encoding="utf-8") for name in ("alerts.yml", "grafana.json"))
    metrics = {*re.findall(r"\b(?:quorate|process)_[a-z_]+", deploy_text)}
    values = {name for names in re.findall(r'\bname=~?\\?"([a-z_|]+)', deploy_text) for name in names.split("|")}
    assert len(metrics) > 20 and "znodes" in values, "the patterns no longer match the files in deploy/"
    exported = {*re.findall(r"^(?:# HELP )?((?:quorate|process)_\w+)", metrics_page, re.MULTILINE)}
    # A histogram with labels has no samples before its first observation.
    for name in re.findall(r"^# TYPE (\w+) histogram", metrics_page, re.MULTILINE):
        exported |= {f"{name}_bucket", f"{name}_count", f"{name}_sum"}
    return (metrics - exported) | (values - {*re.findall(r'\bname="(\w+)"', metrics_page)})
