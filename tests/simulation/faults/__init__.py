"""Tests of the simulator's fault injection."""
