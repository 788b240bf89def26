"""The objects service: a user's classes, replicated and transactional (DESIGN.md section 11).

store           objects, the answers of the last minute, and what is to be done later: pure
table           rows that can be walked through in order, and snapshots of them
commands        what is proposed to the store

door            what callers on this node ask for
asking, notes   each call goes to the leader, and its answer comes back
lines           at the leader, the calls of one object run one on top of the other
runs            transactions, on the node that was asked
quota           which commits are refused while the store is full
tasks           what objects asked for at a time to come
works           what the worker is asked for, which runs the user's code
"""
