"""Tools for comparing and teaching distributed protocols. A server never imports them.

They build on `quorate.simulation` and `quorate.player`. Start with `demos`.

- `comparison` measures the protocols against each other in the simulator.
- `textbook` implements single-decree Paxos, FloodSet and two-phase commit for teaching.
- `interactive` runs a protocol step by step, and `laboratory` turns a link into a view of such a run.
- `page` collects the files of the page in `static/`, and `server` serves them for `quorate lab`.
- `demos` holds the scenarios of `quorate demo` and `quorate lab`.
- `exercises` checks a reader's code for `quorate exercise`.
"""
