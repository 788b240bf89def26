"""Tests for the scenarios of `quorate demo`."""
