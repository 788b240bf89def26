"""Starts and supervises worker processes, and sends them work."""
