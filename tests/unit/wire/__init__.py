"""Unit tests for `quorate.wire`."""
