"""The `quorate` command-line tool.

Start with `main`, which loads each command on demand. The commands are grouped into `kv` (keys, locks and elections),
`run` (starting nodes), `ops` (cluster administration), `doctor` (health checks) and `lab` (simulation and analysis).
Shared helpers are in `common`.
"""
