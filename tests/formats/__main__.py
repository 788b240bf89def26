"""Writes the golden files of the newest format version when run as `python -m tests.formats`.

Existing files are never replaced.
"""

from __future__ import annotations

import sys

from quorate.common.runtime.format_version import NEWEST
from tests.formats.catalog import FORMATS, GOLDEN, SCHEMA, golden_file, schema
from tests.formats.class_names import CLASS_NAMES, class_names
from tests.formats.structs import GOLDEN_STRUCTS, encode_samples


def add_golden_file(name: str, data: bytes) -> None:
    """Write a golden file, unless the file that currently applies already has the same content."""
    existing, path = golden_file(name, NEWEST), GOLDEN / str(NEWEST) / name
    if existing is not None and existing.read_bytes() == data:
        return
    if existing == path:
        sys.exit(f'{name} changed within format {NEWEST}. Follow "Changing a format" in docs/internals/formats.md.')
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    print(f"wrote {path}")


def main() -> None:
    add_golden_file(SCHEMA, schema().encode())
    add_golden_file(CLASS_NAMES, class_names().encode())
    if not GOLDEN_STRUCTS.exists():
        GOLDEN_STRUCTS.write_text("\n".join(encode_samples()) + "\n")
    for name, format_ in FORMATS.items():
        data = format_.write(NEWEST)
        add_golden_file(f"{name}.bin", data)
        add_golden_file(f"{name}.txt", format_.describe(data, NEWEST).encode())


if __name__ == "__main__":
    main()
