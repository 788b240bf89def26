"""Lists the parts of the public interface. Each is described as text, of which `golden/` has the accepted version."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from tests.project.interface import operations, python_names

SURFACES: Final[Mapping[str, Callable[[], Iterable[str]]]] = {
    "python": python_names.describe,
    "commands": operations.commands,
    "exit_codes": operations.exit_codes,
    "settings": operations.settings,
    "agent_settings": operations.agent_settings,
    "variables": operations.variables,
    "error_codes": operations.error_codes,
    "conditions": operations.conditions,
    "metrics": operations.metrics,
}
"""Maps the name of each golden file to the function that returns its lines."""


def golden_path(surface: str) -> Path:
    return Path(__file__).with_name("golden") / f"{surface}.txt"


def describe(surface: str) -> str:
    """Return the text that the golden file must have for the current source code."""
    return "".join(f"{line}\n" for line in SURFACES[surface]())
