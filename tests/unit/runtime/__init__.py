"""Tests for `quorate.runtime`."""
