"""Tests for `quorate.lab`."""
