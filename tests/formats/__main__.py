"""`python -m tests.formats` writes the golden files of the newest format version. It never replaces a file."""

from __future__ import annotations

import sys

from quorate.runtime.format_version import NEWEST
from tests.formats.catalog import FORMATS, GOLDEN, SCHEMA, golden_file, schema


def add(name: str, data: bytes) -> None:
    """Write a golden file, unless the one that applies has the same content."""
    known, path = golden_file(name, NEWEST), GOLDEN / str(NEWEST) / name
    if known is not None and known.read_bytes() == data:
        return
    if known == path:
        sys.exit(f'{name} changed within format {NEWEST}. Follow "Changing a format" in docs/upgrades.md.')
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    print(f"wrote {path}")


def main() -> None:
    add(SCHEMA, schema().encode())
    for name, format_ in FORMATS.items():
        data = format_.write(NEWEST)
        add(f"{name}.bin", data)
        add(f"{name}.txt", format_.describe(data, NEWEST).encode())


if __name__ == "__main__":
    main()
