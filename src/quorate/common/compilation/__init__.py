"""Optionally compiles the performance-critical modules to C extensions with mypyc.

A node spends most of its CPU time in a few thousand lines that handle frames, requests, commands and responses. These
modules are fully typed, so mypyc, which ships with mypy, can translate them to C. There is only one copy of the code,
and compiling is optional: without a C compiler, or after the source has changed, nodes run the Python source.

Start with `modules`, which lists what is compiled. `quorate compile` calls `build`, which runs `translation` on a copy
of the source and stores the result in `built/` with a digest of that source. `quorate node` uses `finder` to import
from `built/` if the digest still matches.

Nodes, `quorate simulate` and `make integration` use the compiled modules. Users' programs and mutants run the
source. `quorate compile --simulator` makes a second, larger build that only `quorate simulate` loads.
`tests/project/compilation` checks that both behave alike: simulating one seed with either gives a byte-identical trace.
"""
