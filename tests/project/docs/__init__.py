"""Tests that run the examples in `docs/` and check the output shown there."""
