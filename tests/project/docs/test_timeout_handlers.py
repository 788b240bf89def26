"""Checks that no example takes the timeout of a lock or a queue for an I/O error.

`NotAcquired` and `QueueEmpty` are a `TimeoutError`, which Python derives from `OSError`.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator

from tests.support.paths import ROOT

WAIT = re.compile(
    r"\.(lock|election|semaphore|permit|cron|double_barrier|acquire|wait|pick)\(|with \S+\.(get|read|write)\("
)
BLOCK = re.compile(r"^( *)```python[^\n]*\n(.*?)^\1```", re.MULTILINE | re.DOTALL)


def examples() -> Iterator[tuple[str, str]]:
    for path in (*ROOT.glob("README*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("src/**/*.py")):
        for match in BLOCK.finditer(path.read_text(encoding="utf-8")):
            yield str(path), textwrap.dedent(match[2])
    for path in ROOT.glob("examples/**/*.py"):
        yield str(path), path.read_text(encoding="utf-8")


def misleading_handlers(code: str) -> Iterator[int]:
    """Yield the line of each statement that catches `OSError` around a wait, without handling its timeout first."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Try):
            caught = " ".join(ast.unparse(handler.type) for handler in node.handlers if handler.type)
        elif isinstance(node, ast.With):
            caught = " ".join(text for item in node.items if "suppress(" in (text := ast.unparse(item)))
        else:
            continue
        before, found, _ = caught.partition("OSError")
        is_handled = re.search("NotAcquired|QueueEmpty|TimeoutError|Refused|QuorateError", before)
        if found and not is_handled and any(WAIT.search(ast.unparse(statement)) for statement in node.body):
            yield node.lineno


def test_no_example_takes_a_timeout_for_an_io_error() -> None:
    assert [*misleading_handlers("try:\n    with client.lock('a', timeout=1): pass\nexcept OSError: pass")] == [1]
    assert [(path, line) for path, code in examples() if "OSError" in code for line in misleading_handlers(code)] == []
