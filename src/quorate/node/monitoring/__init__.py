"""Metrics, the event log and stall detection."""
