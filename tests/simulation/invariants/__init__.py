"""Tests of the simulator's invariant checks."""
