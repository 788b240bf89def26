"""Tools for comparing and teaching distributed protocols. A server never imports them.

They build on `quorate.simulation` and `quorate.player`. Start with `demos`.

- `comparison` measures the protocols against each other in the simulator.
- `textbook` implements single-decree Paxos, FloodSet and two-phase commit for teaching.
- `interactive` runs a protocol step by step for `quorate lab`, whose HTTP API is in `server` and whose page
  is in `static/`.
- `demos` holds the scenarios of `quorate demo` and `quorate lab`.
- `exercises` checks a reader's code for `quorate exercise`.
"""
