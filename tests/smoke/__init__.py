"""One test with real node processes for each server feature in the README. They need no external programs."""
