"""Implements `make soak`, which runs the long checks on one commit, and generates the evidence page.

`catalog` lists the steps. `run` executes them and records `results`, from which `page` generates a part of
docs/internals/evidence.md. The procedure is in docs/internals/releasing.md.
"""
