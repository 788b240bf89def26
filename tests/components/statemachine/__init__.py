"""Unit tests for `quorate.statemachine`."""
