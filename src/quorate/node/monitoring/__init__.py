"""Metrics, the event log and stall detection.

Start with `stall_detector`, which decides when a slow leader should step aside. `node.monitor` connects these modules
to a node.
"""
