"""Tests that the public interface does not change by accident."""

from __future__ import annotations

import difflib

import pytest

from tests.project.interface.surfaces import SURFACES, describe, golden_path


@pytest.mark.xdist_group("interface")
@pytest.mark.parametrize("surface", SURFACES)
def test_public_interface_is_unchanged(surface: str) -> None:
    path = golden_path(surface)
    accepted, current = path.read_text(encoding="utf-8").splitlines(), describe(surface).splitlines()
    if difference := "\n".join(difflib.unified_diff(accepted, current, path.name, "source code", n=0, lineterm="")):
        pytest.fail(
            f"The public interface has changed:\n{difference}\n"
            "If docs/reference/stability.md allows the change, run `python -m tests.project.interface`.",
            pytrace=False,
        )
