"""Simulator workload for `quorate.twophase.AsyncTransactionManager`.

Start with `workload`, which runs the applications, their faults and the checks. `database` models the participants.
"""
