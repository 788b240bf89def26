"""Unit tests for `quorate.values`."""
