"""Unit tests for `quorate.node`."""
