"""Formats tables and byte sizes. Tables are drawn with rich on a terminal, and are plain text otherwise."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from types import MappingProxyType

from quorate.cli.common.terminal import allow_styles, create_console, is_styled_terminal
from quorate.common.text import escape_controls

COLUMN_GAP = 2
MIN_WRAP_WIDTH = 20
"""A column is not wrapped to fewer characters than this. In a narrower window, the terminal wraps the lines."""

STATE_STYLES = MappingProxyType(
    {
        **{("role", role): "green" for role in ("leader", "leads")},
        **{("role", role): "yellow" for role in ("candidate", "forming", "joining", "starting")},
        ("role", "unreachable"): "red",
        ("leader", "none"): "red",
        ("connected", "no"): "red",
        ("ready", "no"): "yellow",
    }
)
"""Maps a column's header and the first word of a cell to the cell's color."""


def render_table(
    headers: Sequence[str], rows: Sequence[Sequence[str]], *, right_aligned: frozenset[str] = frozenset()
) -> str:
    """Format a table for standard output. `right_aligned` holds the headers of right-aligned columns."""
    render = _render_styled if is_styled_terminal(sys.stdout) else _render_plain
    return render(headers, [[escape_controls(cell) for cell in row] for row in rows], right_aligned)


def _render_styled(headers: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: frozenset[str]) -> str:
    """Draw a table with rich. If it is too wide for the terminal, the remaining columns continue below it."""
    from rich import box
    from rich.cells import cell_len
    from rich.table import Table
    from rich.text import Text

    console = create_console(sys.stdout)
    widths = [max(map(cell_len, column)) for column in zip(headers, *rows, strict=True)]
    console.width = max(console.width, widths[0] + COLUMN_GAP + MIN_WRAP_WIDTH)
    with console.capture() as capture:
        for columns in _split_columns(widths, console.width):
            # The box adds one space between columns, and the padding adds the other.
            table = Table(
                box=box.SIMPLE_HEAD, border_style="dim", show_edge=False, padding=(0, 1, 0, 0), pad_edge=False
            )
            for column in columns:
                is_right = headers[column] in right_aligned
                table.add_column(
                    Text(headers[column]), justify="right" if is_right else "left", overflow="fold", no_wrap=column == 0
                )
            for row in rows:
                styles = [STATE_STYLES.get((headers[column], row[column].partition(" ")[0]), "") for column in columns]
                table.add_row(*(Text(row[column], style) for column, style in zip(columns, styles, strict=True)))
            console.print(table, "")
    return allow_styles(capture.get().rstrip("\n"))


def _split_columns(widths: Sequence[int], max_width: int) -> Iterator[list[int]]:
    """Yield groups of column indexes that fit in `max_width`. Each repeats the first column, which names the row."""
    group = [0]
    for column in range(1, len(widths)):
        if len(group) > 1 and sum(widths[other] + COLUMN_GAP for other in group) + widths[column] > max_width:
            yield group
            group = [0]
        group.append(column)
    yield group


def _render_plain(headers: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: frozenset[str]) -> str:
    """Format a table for a pipe or a file, with exactly one line per row."""
    widths = [max(_cell_width(row[column]) for row in [headers, *rows]) for column in range(len(headers))]

    def format_row(cells: Sequence[str]) -> str:
        padded = (
            (cell.rjust if header in right_aligned else cell.ljust)(width + len(cell) - _cell_width(cell))
            for header, cell, width in zip(headers, cells, widths, strict=True)
        )
        return (" " * COLUMN_GAP).join(padded).rstrip()

    return "\n".join(format_row(cells) for cells in [headers, *rows])


def _cell_width(cell: str) -> int:
    if cell.isascii():
        return len(cell)
    from rich.cells import cell_len

    return cell_len(cell)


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
