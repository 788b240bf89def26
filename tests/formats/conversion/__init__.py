"""Tests for the conversions of old data."""
