"""Tests of the simulation of users' own code, and of the pytest plugin."""
