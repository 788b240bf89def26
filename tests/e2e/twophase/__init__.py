"""Tests of the transaction manager with real databases."""
