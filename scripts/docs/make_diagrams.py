#!/usr/bin/env python3
"""Generates the diagrams in docs/images/concepts by running the demos.

    python scripts/docs/make_diagrams.py              # all demos
    python scripts/docs/make_diagrams.py raft zab

Each demo has two diagrams: NAME.svg and NAME-broken.svg.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from quorate.lab.demos.api import DEMO_NAMES, load_demo

OUTPUT_DIR = Path(__file__).parents[2] / "docs" / "images" / "concepts"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a demo that `quorate demo` lists")
    names = parser.parse_args().names or DEMO_NAMES
    if unknown := [name for name in names if name not in DEMO_NAMES]:
        parser.error(f"no such demo: {', '.join(unknown)}")
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    for name in names:
        for broken in (False, True):
            path = OUTPUT_DIR / (f"{name}-broken.svg" if broken else f"{name}.svg")
            path.write_text(load_demo(name).run(broken).svg(), encoding="utf-8")
            print(path)


if __name__ == "__main__":
    main()
