"""Sends a node's work to its worker processes.

Start with `client`, which matches responses to requests. Its messages go through `pool`, which picks one of two
processes, and `fair_queue`, which decides their order. `quorate.objects.supervision` runs the processes.
"""
