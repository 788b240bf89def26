"""The HTTP client for replicated objects."""
