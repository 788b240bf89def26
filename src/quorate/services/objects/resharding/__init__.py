"""Moves slots between shards while they serve requests. `store.slot_moves` describes the protocol."""
