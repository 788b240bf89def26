"""Tests for `quorate doctor`."""
