"""Converts arguments, results and states to and from JSON, so that a value arrives unchanged or is refused.

msgspec alone would drop time zones and subclasses, write sets in an order that differs between processes, and run
constraints and `__post_init__` again when a client reads a value. A pydantic model is a record like any other,
except that pydantic validates it in an argument.
"""
