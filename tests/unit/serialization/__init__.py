"""Unit tests for `quorate.serialization`."""
