"""Unit tests for `quorate.lab.checking`."""
