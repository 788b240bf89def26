"""Simulator workload for the client recipes (locks, queues, barriers and others) of `quorate.AsyncClient`.

Start with `workload`, which runs the clients and the final checks. `client` holds the state of one client, and
`checker` verifies mutual exclusion across all of them. The other modules define the activities for each recipe.
"""
