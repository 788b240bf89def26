"""The engine of `quorate lab`, which runs sans-I/O protocol code one event at a time under a reader's control.

A `link` holds the settings and the `actions` that determine a `session`, which is one `run` or two side by side. A run
provides the network, disks and timers. The modules in `systems` connect it to each protocol and its checkers.
"""
