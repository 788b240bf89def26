"""Implements `make soak`, which runs the long checks, and generates the evidence page.

`catalog` lists the steps. `run` executes them and records `results`, from which `page` generates parts of
docs/internals/evidence.md. The procedure is in docs/internals/releasing.md.
"""
