"""Unit tests for `quorate.storage`."""
