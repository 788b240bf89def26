"""Helpers for rendering matplotlib figures as SVG, PNG or HTML.

matplotlib is optional and is imported only when a plot is requested (see docs/internals/dependencies.md).
"""

from __future__ import annotations

import html
import io
from typing import TYPE_CHECKING, Literal

from quorate.cli.common.errors import CliError

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def require_matplotlib() -> None:
    """Raise `CliError` if matplotlib is not installed. Call this before starting a long computation."""
    try:
        import matplotlib.figure  # noqa: F401  only checks that it is installed
    except ImportError as error:
        raise CliError("plots need matplotlib, which is not installed: pip install matplotlib") from error


def render_figure(figure: Figure, image_format: Literal["svg", "png"]) -> bytes:
    import matplotlib

    buffer = io.BytesIO()
    # Make the output reproducible by omitting the date and using a fixed salt for element IDs.
    with matplotlib.rc_context({"svg.hashsalt": "quorate"}):
        figure.savefig(buffer, format=image_format, dpi=120, metadata={"Date": None} if image_format == "svg" else None)
    return buffer.getvalue()


def inline_svg(svg: bytes) -> str:
    """Return an SVG document without its XML declaration, for embedding in HTML."""
    text = svg.decode()
    return text[text.index("<svg") :]


def html_page(title: str, body: str, style: str = "") -> str:
    """Return a self-contained HTML page. `body` is HTML and is not escaped."""
    return (
        f'<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{html.escape(title)}</title>\n'
        "<style>body { font-family: sans-serif; margin: 2em } svg { max-width: 100%; height: auto }"
        f"{style}</style>\n"
        f"</head>\n<body>\n{body}\n</body>\n</html>\n"
    )
