"""The parts of the ZooKeeper frontend that handle client connections, requests, sessions and watches.

Start with `connection`, which parses requests and orders replies. `handlers` answers reads, `write_batcher` submits
writes, and `session_manager` opens and expires sessions.
"""
