"""Tests of simulator runs, campaigns, shrinking and reports."""
