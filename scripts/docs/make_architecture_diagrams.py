"""Renders the diagrams in docs/images/internals/ with Graphviz. `make docs-images` runs it.

The sources are in `diagrams/`, except for the package layers, which come from the import contract in pyproject.toml.
The sources assign classes instead of colors, so that one style sheet can adapt them to light and dark mode.
"""

from __future__ import annotations

import itertools
import re
import subprocess
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCES = Path(__file__).with_name("diagrams")
OUTPUT = ROOT / "docs" / "images" / "internals"
GRAPHVIZ = (
    "dot", "-Tsvg", "-Gbgcolor=transparent", "-Gfontname=Helvetica", "-Gfontsize=10", "-Glabeljust=l",
    "-Nshape=box", "-Nstyle=rounded", "-Nfontname=Helvetica", "-Nfontsize=11", "-Nheight=0.36",
    "-Efontname=Helvetica", "-Efontsize=10", "-Earrowsize=0.7",
)  # fmt: skip
STYLE = """<style>
svg { --text: #1f2328; --line: #6e7781; --blue: #e3e7fb; --green: #d9f2df; }
@media (prefers-color-scheme: dark) { svg { --text: #e6edf3; --line: #9aa4af; --blue: #303a6b; --green: #1f4d33; } }
text { fill: var(--text); }
.node path { fill: var(--blue); stroke: var(--line); }
.deterministic path { fill: var(--green); }
.outside path { fill: none; stroke: none; }
.cluster polygon { stroke: var(--line); stroke-dasharray: 3 3; }
.edge path { stroke: var(--line); }
.edge polygon { fill: var(--line); stroke: var(--line); }
</style>
"""


def layers_source() -> str:
    """Return a graph of the package layers, from the highest to the lowest, without the top-level modules."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    layers = []
    for layer in project["tool"]["importlinter"]["contracts"][0]["layers"]:
        packages = [name for name in layer.split(" | ") if (ROOT / "src" / "quorate" / name).is_dir()]
        if packages:
            layers.append(", ".join(packages))
    edges = "\n".join(f'"{upper}" -> "{lower}"' for upper, lower in itertools.pairwise(layers))
    attributes = "ranksep=0.05 edge [style=invis] node [width=2.6, height=0.26, fixedsize=true]"
    return f'digraph "Package layers" {{ {attributes}\n{edges}\n}}'


def render(source: str) -> str:
    svg = subprocess.run(GRAPHVIZ, input=source, stdout=subprocess.PIPE, text=True, check=True).stdout
    svg = re.sub(r"<!--.*?-->\n", "", svg[svg.index("<svg") :])
    return svg.replace("<g ", f"{STYLE}<g ", 1)


def main() -> None:
    sources = {path.stem: path.read_text(encoding="utf-8") for path in SOURCES.glob("*.dot")}
    for name, source in {**sources, "layers": layers_source()}.items():
        (OUTPUT / f"{name}.svg").write_text(render(source), encoding="utf-8")


if __name__ == "__main__":
    main()
