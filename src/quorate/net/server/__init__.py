"""Building blocks shared by all listeners: accepting connections, scheduling input and limiting buffered output.

Start with `input_scheduler`, which keeps busy clients from starving the event loop.
"""
