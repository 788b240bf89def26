"""`quorate doctor`, which checks a running cluster and decides whether a node can be stopped.

Start with `doctor`, the command. `survey` collects the facts from the nodes. `checks` and `stop_safety` judge them, and
do no I/O.
"""
