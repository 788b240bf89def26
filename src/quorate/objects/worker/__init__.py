"""The worker process that runs user code."""
