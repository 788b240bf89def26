"""Building blocks shared by all listeners: accepting connections and scheduling their input.

Start with `input_scheduler`, which keeps busy clients from starving the event loop.
"""
