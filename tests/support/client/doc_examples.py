"""Programs on the pages for users of `quorate.Client`, and how they are run.

A block of Python is one of these:

    ```python             the next part of the page's own program: all such parts run in order, in one namespace
    # name.py             (as first line) a file by itself; those called test_*.py are run by pytest
    ```python kazoo       as the first, of another program, which uses that library; readers do not see the word

In programs that are not files, a comment behind `print(...)` is what it must print.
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
BLOCK: Final = re.compile(r"^```python(?: (\w+))?\n(?:# (\w+\.py)\n)?(.*?)^```$", re.MULTILINE | re.DOTALL)
PRINT: Final = re.compile(r"^\s*print\(.*\) +# (.*)$")


@dataclass(frozen=True, slots=True)
class Block:
    library: str
    """Empty for Quorate."""
    file: str
    """Empty for a part of the page's program."""
    code: str
    line: int
    """Of its first line of code, from 0."""


class Page:
    def __init__(self, name: str) -> None:
        self.path = DOCS / name
        self.text = self.path.read_text(encoding="utf-8")
        self._lines = self.text.splitlines()
        self._printed: set[int] = set()
        """Lines, from 0."""
        self.names: dict[str, Any] = {}
        """Of the program that was run last."""
        self.blocks = [
            Block(found[1] or "", found[2] or "", found[3], self.text.count("\n", 0, found.start(3)))
            for found in BLOCK.finditer(self.text)
        ]

    def files(self) -> Mapping[str, str]:
        return {block.file: block.code for block in self.blocks if block.file}

    def run(self, library: str = "", addresses: Mapping[str, str] | None = None) -> None:
        """All that is no file, in this process.  `addresses`: what the page says -> where that is in this test."""
        self._printed.clear()
        names = self.names = {"__name__": "__main__", "print": self._print}
        for block in self.blocks:
            if block.library == library and not block.file:
                code = block.code
                for said, meant in (addresses or {}).items():
                    code = code.replace(said, meant)
                # Empty lines before it: so a traceback and `_print` know the line of the page.
                exec(compile("\n" * block.line + code, str(self.path), "exec"), names)
                promised = (
                    number for number in range(block.line, block.line + code.count("\n")) if self._promise(number)
                )
                assert [number + 1 for number in promised if number not in self._printed] == [], "lines printed nothing"

    def _print(self, *values: object, **_: object) -> None:
        number = sys._getframe(1).f_lineno - 1
        printed = " ".join(map(str, values))
        assert self._promise(number) in ("", printed), f"line {number + 1} of {self.path.name} prints {printed!r}"
        self._printed.add(number)

    def _promise(self, number: int) -> str:
        """What a line says that it prints; empty if it does not say."""
        found = PRINT.match(self._lines[number])
        return found[1] if found else ""


if __name__ == "__main__":
    # For libraries that need an environment of their own: PAGE LIBRARY SAID=MEANT
    Page(sys.argv[1]).run(sys.argv[2], dict([sys.argv[3].split("=")]))
