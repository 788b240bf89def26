"""Starts and supervises worker processes, and sends them work.

Start with `client`, which matches responses to requests. Its messages go through `pool`, which picks one of two
processes, and `fair_queue`, which decides their order. `supervisor` runs each process and restarts it when it fails.
"""
