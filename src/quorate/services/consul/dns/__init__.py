"""The DNS interface to the catalog: `server` owns the sockets, `messages` the wire format and `zone` the records."""
