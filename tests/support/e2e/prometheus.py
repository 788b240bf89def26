"""Runs a real Prometheus with the shipped alert rules, whose durations are shortened."""

from __future__ import annotations

import json
import re
import urllib.parse
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from quorate.net.port_reservation import PortReservation
from tests.support.deadlines import scaled
from tests.support.deploy_metrics import DEPLOY
from tests.support.e2e.cluster import Process, eventually
from tests.support.programs import require_program

SPEEDUP: Final = 10
_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def shorten(rules: str) -> str:
    """Divide each `for` duration and each range in a rule file by `SPEEDUP`."""
    return re.sub(
        r"(for: |\[)(\d+)([smhd])\b",
        lambda match: f"{match[1]}{int(match[2]) * _UNIT_S[match[3]] * 1000 // SPEEDUP}ms",
        rules,
    )


class Prometheus(Process):
    """A Prometheus process that scrapes the admin listeners of one cluster every second."""

    def __init__(self, directory: Path, targets: Sequence[str], tls_config: Mapping[str, str]) -> None:
        super().__init__(directory / "prometheus.log")
        directory.mkdir()
        (directory / "alerts.yml").write_text(shorten((DEPLOY / "alerts.yml").read_text()))
        job = {
            "job_name": "quorate",
            "scheme": "https",
            "tls_config": tls_config,
            "static_configs": [{"targets": targets, "labels": {"cluster": "tested"}}],
        }
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config = {"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": [job]}
        (directory / "prometheus.yml").write_text(json.dumps(config))
        self._reservation = PortReservation()
        self._address = f"127.0.0.1:{self._reservation.take(1)[0]}"
        command = [require_program("prometheus"), "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        self.spawn([*command, f"--web.listen-address={self._address}"], cwd=directory)

    def query(self, expression: str) -> list[Any]:
        """Return the labels of each series in the result."""

        def attempt() -> Any:
            self.assert_running()
            url = f"http://{self._address}/api/v1/query?query={urllib.parse.quote(expression)}"
            try:
                with urllib.request.urlopen(url, timeout=scaled(10)) as response:
                    return json.load(response)["data"]
            except OSError:
                return None

        return [series["metric"] for series in eventually(attempt, "Prometheus responds", every_s=0.2)["result"]]

    def alerts(self, selector: str = "") -> set[str]:
        """Return the names of the pending and firing alerts that match a label selector."""
        return {labels["alertname"] for labels in self.query(f"ALERTS{{{selector}}}")}

    def close(self) -> None:
        super().close()
        self._reservation.release()
