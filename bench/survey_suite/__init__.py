"""The rows of `survey.py`, in one module for each interface. Start with `measurement`."""
