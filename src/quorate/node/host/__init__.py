"""The node's interface to its machine and its Python process.

Start with `environment`, which the simulator replaces. The other modules check ports, raise the open file limit,
read the memory limit and tune the garbage collector.
"""
