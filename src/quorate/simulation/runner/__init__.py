"""Runs seeds and campaigns, shrinks failures and reports results."""
