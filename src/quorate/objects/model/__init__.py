"""The programming model for user-defined objects and transactions."""
