"""Commands that simulate, check and compare consensus protocols. None of them needs an existing cluster.

Start with `simulate`, the command-line interface to the deterministic simulator.
"""
