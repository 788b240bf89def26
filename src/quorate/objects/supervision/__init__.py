"""Starts and supervises the processes that run user code, for a node or for `quorate worker`.

`supervisor` runs one process and restarts it when it fails. `activity_pool` assigns activities to such processes.
"""
