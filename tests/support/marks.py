"""Provides pytest marks that tests share."""

from __future__ import annotations

from typing import Any

import pytest


def integration(*values: Any) -> list[Any]:
    """Mark parameter values to run only in `make integration`. A tuple supplies the values of several parameters."""
    return _mark_values(pytest.mark.integration, values)


def soak(*values: Any) -> list[Any]:
    """Mark parameter values to run only in `make soak`. A tuple supplies the values of several parameters."""
    return _mark_values(pytest.mark.soak, values)


def _mark_values(mark: pytest.MarkDecorator, values: tuple[Any, ...]) -> list[Any]:
    return [pytest.param(*(value if isinstance(value, tuple) else (value,)), marks=mark) for value in values]
