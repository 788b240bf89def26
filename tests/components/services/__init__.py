"""Unit tests for `quorate.services`."""
