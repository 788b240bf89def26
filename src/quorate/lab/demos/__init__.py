"""The scenarios of `quorate demo`. Each one runs real code to show one idea of the Concepts course.

Read `api.py` first. Every other module is one demo, and `support` holds the helpers that they share.
"""
