"""The parts of bench/job_queue.py.

`cases` defines and measures the cases, and `systems` starts the servers. Each `*_app` module is the program of one
system's producers and workers. `workload` holds what those programs share: the job, its journal and the producer loop.
"""
