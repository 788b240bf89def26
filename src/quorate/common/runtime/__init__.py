"""Low-level utilities that every other layer may import.

Start with `format_version`, which defines how releases stay compatible. `steps` splits long computations, `scheduler`
runs them without blocking the event loop, and `memory` limits the memory that clients can make a node hold.
"""
