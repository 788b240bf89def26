"""Unit tests for `quorate.lab.textbook`."""
