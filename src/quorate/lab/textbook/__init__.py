"""Classic distributed algorithms, implemented for teaching and analysis. Nodes and clients do not use them.

The implementations use the terms of the original papers and are independent of each other. Start with
`single_decree_paxos`.

- `single_decree_paxos`: consensus on one value in an asynchronous system.
- `floodset`: consensus in synchronous rounds.
- `two_phase_commit`: atomic commit with presumed abort.
- `availability`: the probability of reaching a quorum when nodes and links fail.
"""
