"""The request pipeline between the RPC handlers and the store: validation, batching and backpressure.

Start with `write_queue`, which proposes commands to the consensus group, and `read_queue`, which serves reads after a
read index. `decode` and `validation` check a request before it is queued. `large_reads` and `unsent_responses`
keep expensive reads from delaying other clients or exhausting memory.
"""
