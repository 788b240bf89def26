"""Unit tests for `quorate.textbook`."""
