"""Tests for `quorate.common.runtime`."""
