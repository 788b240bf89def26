"""Unit tests for `quorate.client`."""
