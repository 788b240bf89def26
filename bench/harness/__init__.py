"""Shared benchmark code for managing clusters, helper processes and reports. Start with `cluster`."""
