"""A program that converts policy rules from HCL on standard input to JSON on standard output.

The HCL parser runs in a process of its own because it cannot work in steps. It needs 25 ms per kilobyte, and three
seconds to build its tables if it cannot cache them. A process can also be killed when hostile input takes too long.
This module imports nothing from Quorate, so that it starts quickly.
"""

from __future__ import annotations

import json
import sys
from typing import Any


def hcl_to_json(source: str) -> Any:
    """Return the JSON form of an HCL document. Repeated blocks become a list."""
    import hcl2

    return _plain(hcl2.loads(source + "\n"))


def _plain(value: Any) -> Any:
    """Remove the parser's annotations, and the quotes that it leaves around strings."""
    if isinstance(value, list):
        return [_plain(element) for element in value]
    if isinstance(value, dict):
        if list(value) == ["\n"]:  # The parser reports a line break before a block's brace as a label.
            return _plain(value["\n"])
        annotations = ("__is_block__", "__comments__", "__inline_comments__")
        return {_plain(key): _plain(inner) for key, inner in value.items() if key not in annotations}
    return json.loads(value, strict=False) if isinstance(value, str) and value.startswith('"') else value


if __name__ == "__main__":
    try:
        print(json.dumps(hcl_to_json(sys.stdin.buffer.read().decode())))
    except Exception as error:  # The parser's errors have no common base class.
        print(ascii(str(error).partition("\n")[0] or type(error).__name__)[1:-1])
        sys.exit(1)
