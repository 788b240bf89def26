"""Helpers for the installation tests."""
