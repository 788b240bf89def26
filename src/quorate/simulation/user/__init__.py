"""Runs a user's state machine or client code in the deterministic simulator. `quorate.simulation` exports the API.

Start with `Simulate` in the `runner` module, which pytest provides as the `simulate` fixture.
"""
