"""Tests of the simulator's workloads."""
