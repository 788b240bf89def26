"""One test with real node processes for each server feature. They need no external programs."""
