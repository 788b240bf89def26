"""Runs mypyc and the C compiler on a copy of the source, as `python -m quorate.common.compilation.translation TARGET`.

This needs its own process, because mypyc derives module names from paths relative to the working directory, and exits
the process on an error.
"""

from __future__ import annotations

import gc
import os
import sys

from quorate.common.compilation.finder import TARGETS, Target

OPTIMIZATION_LEVEL = "1"
"""-O1 makes nodes as fast as -O2 does, and compiles in 80% of the time."""


def run_mypyc(target: Target) -> None:
    """Compile the target's modules under the working directory, and leave the libraries next to their sources."""
    from mypyc.build import mypycify
    from setuptools import Distribution

    groups: list[tuple[list[str], str | None]] = [
        ([module.replace(".", "/") + ".py" for module in modules], name)
        for name, modules in target.module_groups.items()
    ]
    files = [file for group_files, _ in groups for file in group_files]
    extensions = mypycify(
        # Types are checked elsewhere, with the project's settings and the stubs of all libraries. Here, stubs may be
        # missing, and a configuration file in a parent directory could belong to another user.
        # Silencing the imported modules lets mypy skip the bodies of their functions.
        ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", *files],
        separate=groups,
        opt_level=OPTIMIZATION_LEVEL,
        debug_level="0",
    )
    for extension in extensions:
        # Python's flags include -Wall. On the large generated files, this one check takes GCC up to 16 s each.
        extension.extra_compile_args = [*extension.extra_compile_args, "-Wno-misleading-indentation"]
    command = Distribution({"name": "quorate", "ext_modules": extensions}).get_command_obj("build_ext")
    command.build_lib = "."
    command.parallel = os.cpu_count()
    command.ensure_finalized()
    command.run()


if __name__ == "__main__":
    run_mypyc(TARGETS[sys.argv[1]])
    gc.freeze()  # Otherwise, the interpreter spends about 10 s on collecting mypy's objects before it exits.
