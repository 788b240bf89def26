"""The cluster whose data lies in the current folder: commands find it, and get in, without being told how."""

from __future__ import annotations

from pathlib import Path
from typing import Final

DATA: Final = Path("quorate-data")
"""Where `quorate up` puts the data unless told otherwise."""
OPERATORS: Final = "operators"
OBSERVERS: Final = "observers"
"""Files with a token each, beside the nodes' folders."""


def endpoints_here(listener: str) -> tuple[str, ...]:
    """Where the nodes of ./quorate-data listen, "host:port" each.  `listener` is a setting of [listen].

    Empty if there is no such data, or it does not serve this.
    """
    files = sorted(DATA.glob("node-*/node.toml"))
    if not files:
        return ()
    import tomllib  # takes a command's time, and most have no data beside them

    found = []
    for file in files:
        try:
            settings = tomllib.loads(file.read_text())
            if listener in ("admin", *settings["services"]):
                found.append(str(settings["listen"][listener]))
        except (OSError, ValueError, LookupError, TypeError):
            continue  # it is being made, or no settings of ours
    return tuple(found)


def tokens_in(folder: Path) -> tuple[str, str]:
    """(an observer's, an operator's), of a cluster of `quorate up`.  Empty where they cannot be read."""
    return _token(folder / OBSERVERS), _token(folder / OPERATORS)


def _token(file: Path) -> str:
    try:
        return file.read_text().strip()
    except (OSError, ValueError):
        return ""
