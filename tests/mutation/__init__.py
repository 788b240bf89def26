"""Mutation tests, which inject deliberate bugs into the real code and check that the simulator finds them.

Each mutant in the catalog changes a few lines at import time and violates one guarantee. It names the check that must
find it: a simulator check, within 300 seeds of the default campaign, or a deterministic test where the simulator cannot
reach the bug. `make mutants` saves the seeds in `seeds.json`. A survivor reveals a gap in the checks or in the faults.

A mutant affects only the process that applies it. It changes no file or bytecode cache and needs no switch in
production code. This package imports nothing from `quorate` until a mutant has been applied.
"""
