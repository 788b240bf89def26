"""Tests of `quorate worker` with real processes."""
