"""Converts the backups and data directories of formats before 26 to format 26, which the rest of Quorate reads.

Each service has a chain of pure functions from one stored layout to the next. They work on plain MessagePack values,
so a later change to a store's classes cannot change their result. This package is imported only when old data is met.
Start with `services`.
"""
