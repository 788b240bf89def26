"""Commands that use a cluster: keys, watches, locks and elections."""
