"""Unit tests for `quorate.common.serialization`."""
