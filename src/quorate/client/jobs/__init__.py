"""Job queues: plain jobs that a program takes with `get`, and function jobs that `quorate worker` runs.

Start with `queue`, which has the API and the guarantees, and `job`, which has the key layout. `function_job` extends
that layout for function jobs, and `quorate.client.worker` runs them.
"""
