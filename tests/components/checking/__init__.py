"""Unit tests for `quorate.checking`."""
