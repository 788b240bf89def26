"""The metadata of a data directory, and atomic changes to its files."""
