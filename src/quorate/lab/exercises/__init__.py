"""The exercises of `quorate exercise`, in which a reader's code replaces one part of a protocol.

Start with `check`, which searches for a failing `trial` and shrinks it. `solution` runs the reader's code. Each
exercise has a module here, and a file in `starters` that the reader edits.
"""
