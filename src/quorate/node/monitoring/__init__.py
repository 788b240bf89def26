"""Metrics, the event log and stall detection.

Start with `stall_detector`, which decides when a slow leader should transfer leadership. `node.monitor` connects these
modules to a node.
"""
