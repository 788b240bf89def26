"""Runs simulations: single seeds, campaigns of many seeds, shrinking of failures, and reports.

Read `run` first, which executes one simulated run. `campaign` runs many seeds, and `shrink` minimizes the faults of a
run that failed. A campaign runs on a `process_pool` or a `dask_pool`, and resumes from a `journal`.
"""
