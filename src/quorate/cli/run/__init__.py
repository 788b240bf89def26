"""Commands that run nodes and local clusters."""
