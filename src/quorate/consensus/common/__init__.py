"""Code shared by Raft, Multi-Paxos and ZAB."""
