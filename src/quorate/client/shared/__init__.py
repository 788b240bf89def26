"""Configuration, sessions and helpers shared by the key-value API and the recipes."""
