"""Lets operators show, correct, import and delete objects, and reports the objects that need a repair.

Start with `editor`, which serves the admin API. `unreadable` tracks the objects whose migration has failed.
"""
