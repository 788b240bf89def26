"""Replicates eventually consistent objects without consensus."""
