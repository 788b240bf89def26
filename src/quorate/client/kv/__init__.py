"""The key-value API of the client: keys, leases, transactions and watches. Start with `keys`."""
