"""Unit tests for `quorate.net.wire`."""
