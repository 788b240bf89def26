"""The parts of the ZooKeeper frontend that handle client connections, requests, sessions and watches.

Start with `connection`, which parses requests from its `request_buffer` and answers them through its `reply_queue`.
`handlers` answers reads, `write_batcher` submits writes, and `session_manager` opens and expires sessions.
`read_only` serves clients while the node has no quorum.
"""
