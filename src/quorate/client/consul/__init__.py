"""A client for the key-value store of the Consul API, which the data commands use for `consul://` URLs."""
