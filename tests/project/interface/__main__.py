"""Rewrites the golden files after a deliberate change of the interface: `python -m tests.project.interface`."""

from tests.project.interface.surfaces import SURFACES, describe, golden_path

if __name__ == "__main__":
    for surface in SURFACES:
        golden_path(surface).write_text(describe(surface), encoding="utf-8")
