"""Unit tests for `quorate.consensus`."""
