"""Unit tests for `quorate.testing`."""
