"""The files that `quorate exercise start` copies. Each one is wrong on purpose, and imports nothing."""
