"""Extracts and runs the Python examples in the documentation of `quorate.Client`.

A Python code block has one of these forms:

    ```python             part of the page's main program; all parts run in order in one namespace
    # name.py             (on the first line) a separate file; pytest runs those named test_*.py
    ```python kazoo       part of a separate program that uses this library; the tag is not rendered

Except in separate files, a comment after `print(...)` gives the expected output.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

# This file also runs as a script in other environments, where `tests.support.paths` cannot be imported.
DOCS: Final = Path(__file__).parents[3] / "docs"
CODE_BLOCK: Final = re.compile(r"^```python(?: (\w+))?\n(?:# (\w+\.py)\n)?(.*?)^```$", re.MULTILINE | re.DOTALL)
PRINT_WITH_OUTPUT: Final = re.compile(r"^\s*print\(.*\) +# (.*)$")


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """A Python code block in a documentation page."""

    library: str
    """The client library that the block uses, or empty for Quorate."""
    file: str
    """The file name, or empty if the block is part of the page's program."""
    code: str
    line: int
    """Zero-based line number of the first line of code."""


class Page:
    """A documentation page whose examples can be run."""

    def __init__(self, name: str) -> None:
        self.path = DOCS / name
        self.text = self.path.read_text(encoding="utf-8")
        self._lines = self.text.splitlines()
        self._printed_lines: set[int] = set()
        """Zero-based numbers of the lines that have printed something."""
        self.names: dict[str, Any] = {}
        """The global namespace of the most recently run program."""
        self.blocks = [
            CodeBlock(match[1] or "", match[2] or "", match[3], self.text.count("\n", 0, match.start(3)))
            for match in CODE_BLOCK.finditer(self.text)
        ]

    def files(self) -> Mapping[str, str]:
        return {block.file: block.code for block in self.blocks if block.file}

    def run(self, library: str = "", addresses: Mapping[str, str] | None = None) -> None:
        """Run the blocks for `library` in this process, except those that are separate files.

        `addresses` maps each address in the page to the address to use in the test.
        """
        self._printed_lines.clear()
        names = self.names = {"__name__": "__main__", "print": self._print}
        for block in self.blocks:
            if block.library == library and not block.file:
                code = block.code
                for documented, actual in (addresses or {}).items():
                    code = code.replace(documented, actual)
                # Pad with empty lines so that tracebacks and `_print` see the page's line numbers.
                exec(compile("\n" * block.line + code, str(self.path), "exec"), names)
                expected_lines = (
                    line_index
                    for line_index in range(block.line, block.line + code.count("\n"))
                    if self._expected_output(line_index)
                )
                assert [
                    line_index + 1 for line_index in expected_lines if line_index not in self._printed_lines
                ] == [], "lines printed nothing"

    def _print(self, *values: object, **_: object) -> None:
        line_index = sys._getframe(1).f_lineno - 1
        printed = " ".join(map(str, values))
        assert self._expected_output(line_index) in ("", printed), (
            f"line {line_index + 1} of {self.path.name} prints {printed!r}"
        )
        self._printed_lines.add(line_index)

    def _expected_output(self, line_index: int) -> str:
        """Return the output given in the line's comment, or an empty string if there is none."""
        match = PRINT_WITH_OUTPUT.match(self._lines[line_index])
        return match[1] if match else ""


if __name__ == "__main__":
    # Entry point for libraries that need their own environment. Arguments: PAGE LIBRARY DOCUMENTED=ACTUAL
    Page(sys.argv[1]).run(sys.argv[2], dict([sys.argv[3].split("=")]))
