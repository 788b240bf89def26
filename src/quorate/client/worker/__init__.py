"""The job worker behind `quorate worker`, which takes function jobs from queues and runs them in child processes.

Start with `worker`. `slots` decides which jobs the worker may take, `backlog` finds them in a queue, `execution` runs
them, and `moves` writes every outcome other than a plain success. The keys are in `quorate.client.jobs.function_job`.
"""
