"""Formats plain-text tables and byte sizes for terminal output."""

from __future__ import annotations

from collections.abc import Sequence


def render_table(
    headers: Sequence[str], rows: Sequence[Sequence[str]], *, right_aligned: frozenset[str] = frozenset()
) -> str:
    """Format a table with two spaces between columns. `right_aligned` holds the headers of right-aligned columns."""
    widths = [max(len(row[column]) for row in [headers, *rows]) for column in range(len(headers))]

    def format_row(cells: Sequence[str]) -> str:
        padded = (
            cell.rjust(width) if header in right_aligned else cell.ljust(width)
            for header, cell, width in zip(headers, cells, widths, strict=True)
        )
        return "  ".join(padded).rstrip()

    return "\n".join(format_row(cells) for cells in [headers, *rows])


def format_bytes(size: int) -> str:
    """Format a size in bytes with a binary unit, such as `512 B` or `16.0 MiB`."""
    if size < 1024:
        return f"{size} B"
    value = float(size)
    for unit in ("KiB", "MiB", "GiB"):
        value /= 1024
        if value < 1024:
            return f"{value:.1f} {unit}"
    return f"{value / 1024:.1f} TiB"
