"""Runs consensus groups: proposing, persisting, sending, applying and snapshotting."""
