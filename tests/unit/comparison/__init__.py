"""Unit tests for `quorate.comparison`."""
