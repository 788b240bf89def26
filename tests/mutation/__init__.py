"""Mutation tests, which inject deliberate bugs into the real code and check that the simulator finds them.

Each mutant in the catalog changes a few lines at import time and violates one guarantee. The default campaign must find
every mutant within 300 seeds, without a scenario written for it. `make mutants` reports which seed and check caught
each one, and saves the seed in `seeds.json`. A survivor reveals a gap in the checks or in the injected faults.

A mutant affects only the process that applies it. It changes no file or bytecode cache and needs no switch in
production code. This package imports nothing from `quorate` until a mutant has been applied.
"""
