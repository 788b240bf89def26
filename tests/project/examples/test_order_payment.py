"""Tests that the order and payment example runs and prints the expected output."""

from __future__ import annotations

import subprocess
import sys

from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples" / "order_payment" / "order_payment.py"


def test_participants_block_without_coordinator_then_apply_its_decision() -> None:
    result = subprocess.run([sys.executable, EXAMPLE], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert sum(line.endswith("in doubt, holding its locks") for line in lines) == 2 * 3
    assert lines[-3:] == [
        "  orders   {'order-1': 2, 'order-4': 1}",
        "  stock    {'apples': 7}",
        "  payment  {'ann': 55, 'till': 45}",
    ]
