"""What the files of deploy/ ask of a node's metrics."""

from __future__ import annotations

import re

from tests.support.paths import ROOT

DEPLOY = ROOT / "deploy"


def missing(page: str) -> set[str]:
    """Metrics, and names of `quorate_service_value`, that alerts or dashboard use and a node's page has not."""
    asked = "".join((DEPLOY / name).read_text(encoding="utf-8") for name in ("alerts.yml", "grafana.json"))
    metrics = {*re.findall(r"\b(?:quorate|process)_[a-z_]+", asked)}
    values = {name for names in re.findall(r'\bname=~?\\?"([a-z_|]+)', asked) for name in names.split("|")}
    assert len(metrics) > 20 and "alarm" in values and "znodes" in values, "they are written otherwise now"
    shown = {*re.findall(r"^(?:# HELP )?((?:quorate|process)_\w+)", page, re.MULTILINE)}
    return (metrics - shown) | (values - {*re.findall(r'\bname="(\w+)"', page)})
