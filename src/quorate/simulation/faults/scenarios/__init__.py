"""Scripted sequences of faults that random schedules rarely produce.

Each scenario is a function that returns the injections for one time window. Read `general.py` first, whose `SEQUENCES`
includes those of `storage.py` and `membership.py`. The scenarios in `rare_paths.py` target specific protocol branches.
"""
