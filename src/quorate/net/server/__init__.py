"""Building blocks shared by all listeners: detecting the protocol of connections and scheduling their input.

Start with `input_scheduler`, which keeps busy clients from starving the event loop.
"""
