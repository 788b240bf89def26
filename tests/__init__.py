"""Quorate's test suite."""
