"""Conditions, metrics, the event log and stall detection.

Start with `conditions`, which decides a node's health, and `stall_detector`, which decides when a slow leader should
transfer leadership. `node.monitor` and `node.status` connect these modules to a node.
"""
