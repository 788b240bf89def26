"""Scales the real-time deadlines of all tests by the factor in QUORATE_TEST_TIME_SCALE, for slow or busy machines.

A deadline limits the wait for an event that must happen, so a longer one costs nothing when the test passes. Do not
scale a timeout that the test expects to expire, a setting under test, or virtual time.
"""

from __future__ import annotations

import math
import os
from typing import Final


def _read_scale() -> float:
    text = os.environ.get("QUORATE_TEST_TIME_SCALE") or "1"
    try:
        scale = float(text)
    except ValueError:
        scale = math.nan
    if not 1 <= scale < math.inf:
        raise ValueError(f"QUORATE_TEST_TIME_SCALE must be a number of at least 1, not {text!r}")
    return scale


TIME_SCALE: Final = _read_scale()


def scaled(duration: float) -> float:
    """Return a deadline's duration on this machine, in the same unit."""
    return duration * TIME_SCALE
