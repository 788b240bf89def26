"""Low-level utilities that every other layer may import.

The modules are independent of each other. Start with `format_version`, which defines how releases stay compatible, and
`steps`, which splits long computations so that they do not block the event loop.
"""
