"""Tests for `quorate.common`."""
