"""Unit tests for `quorate.lab.comparison`."""
