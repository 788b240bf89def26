"""Tests that the user documentation, the READMEs and the examples use only public modules."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator

import pytest

from tests.project.interface.python_names import PUBLIC_MODULES
from tests.support.paths import DOCS, ROOT
from tests.support.source_modules import MODULES

FROM_IMPORT = re.compile(r"\bfrom (quorate(?:\.\w+)*) import (\([^)]*\)|[\w, ]+)")
DOTTED_NAME = re.compile(r"(?<![\w./-])quorate(?:\.\w+)+")
NOT_AN_IMPORT = re.compile(r"\[`[\w.]+`\]\([./]*src/|loggers? (?:under )?`[\w.]+`")
"""Links to source code and names of loggers look like module paths, but the reader does not import them."""

PROTOCOL_LESSONS = {"failure-detection", "paxos", "raft", "two-phase-commit", "zab"}
BLOCK_WITH_NOTICE = re.compile(r"```python\n(?:(?!```).*\n)*```\n\n.*stability\.md#private-modules-in-the-lessons")
"""The lessons that drive the protocol classes may import them, if a notice to the reader follows the code."""


def is_private(path: str) -> bool:
    """Return whether a dotted name leads into a private module. Host names such as `quorate.svc` do not."""
    parts = path.split(".")
    prefixes = (".".join(parts[: end + 1]) for end in range(len(parts)))
    return any(prefix in MODULES and prefix not in PUBLIC_MODULES for prefix in prefixes)


def private_names(text: str) -> Iterator[str]:
    yield from filter(is_private, DOTTED_NAME.findall(NOT_AN_IMPORT.sub("", text)))
    for module, names in FROM_IMPORT.findall(text):
        exported = importlib.import_module(module).__all__ if module in PUBLIC_MODULES else ()
        for name in re.findall(r"(\w+)(?: as \w+)?", names):
            if name not in exported and f"{module}.{name}" not in PUBLIC_MODULES:
                yield f"{module}.{name}"


def test_documentation_and_examples_use_only_public_modules() -> None:
    patterns = ("README*.md", "docs/**/*.md", "deploy/**/*.md", "examples/**/*.md", "examples/**/*.py")
    findings = []
    for path in (path for pattern in patterns for path in ROOT.glob(pattern) if path.parent != DOCS / "internals"):
        text = path.read_text(encoding="utf-8")
        if path.parent.name == "concepts" and path.stem in PROTOCOL_LESSONS:
            text = BLOCK_WITH_NOTICE.sub("", text)
        findings += [f"{path.relative_to(ROOT)}: {name}" for name in private_names(text)]
    assert findings == []


@pytest.mark.parametrize(
    "text",
    [
        "import quorate.errors",
        "from quorate import Client, errors",
        "from quorate.celery import (\n    Scheduler,\n    Client,\n)",
        "from quorate.client.jobs.queue import Queue",
        "Use `quorate.testing.cluster.Cluster()`.",
    ],
)
def test_private_name_is_detected(text: str) -> None:
    assert list(private_names(text))
