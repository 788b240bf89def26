"""`quorate docs`: prints an installed page of the documentation. Messages cite it if the build has no site."""

from __future__ import annotations

import re

import click

from quorate.cli.common.terminal import echo
from quorate.lab.reading import docs_dir, heading_anchor

EPILOG = """\b
Examples:
  quorate docs                                          list the pages
  quorate docs operations/tls.md                        print a page
  quorate docs operations/tls.md#renew-a-certificate    start at a heading
"""


@click.command(epilog=EPILOG)
@click.argument("page", required=False)
def docs(page: str | None) -> None:
    """Print a page of the documentation, as Markdown.

    The generated parts of the reference are only on the site.
    """
    directory = docs_dir()
    pages = sorted(file.relative_to(directory).as_posix() for file in directory.rglob("*.md"))
    if page is None:
        echo("\n".join(pages))
        return
    name, _, anchor = page.removeprefix("docs/").partition("#")
    if name not in pages:
        raise click.UsageError(f"there is no page {name}; `quorate docs` lists the pages")
    text = re.sub(r"(?ms)^ *<!-- test: [^\n]* -->\n+|<!-- /?release.*?-->", "", (directory / name).read_text("utf-8"))
    if anchor:
        starts = [match.start() for match in re.finditer(r"(?m)^#+ (.*)", text) if heading_anchor(match[1]) == anchor]
        if not starts:
            raise click.UsageError(f"{name} has no heading #{anchor}")
        text = text[starts[0] :]
    click.echo_via_pager(text)
