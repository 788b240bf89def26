"""Unit tests for `quorate.net`."""
