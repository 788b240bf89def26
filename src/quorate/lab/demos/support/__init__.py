"""Helpers that several demos share."""
