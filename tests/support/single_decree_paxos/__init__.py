"""Helpers for the single-decree Paxos tests."""
