"""Routes, schedules and commits calls and transactions."""
