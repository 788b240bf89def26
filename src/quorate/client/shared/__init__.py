"""Configuration, sessions and helpers that the key-value API and the recipes share. Start with `context`."""
