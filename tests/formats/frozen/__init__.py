"""The data directories and the backup of a real cluster in each format, which later releases must open."""
