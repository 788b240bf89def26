"""Simulator workload for replicated objects: clients call methods and run transactions, and the results are checked.

Start with `workload`, which connects the service to the simulator.

- `fixtures` defines the object types and transactions under test.
- `releases` changes them for rollouts.
- `journals` adds objects with slow, nondeterministic methods and timers, and their checks.
- `workflows` adds objects with activities, callbacks and cron tasks, and their checks.
- `client` sends the requests, through the production client and HTTP listener.
- `transport` connects that client to the simulated cluster.
- `proxy` disturbs that client's attempts.
- `sharded_client` adds the requests that matter when the service has several shards.
- `checker` and `deletion_checker` compare the responses with the final state.
- `watches` follows cells, and checks the order and the staleness of their states.
- `probes` makes the calls of the liveness phase.
- `restores` restores the run's backups as new clusters, and checks them.
- `observed_store` checks invariants inside the servers.
- `worker_process` simulates the processes in which the production worker runs user code.
"""
