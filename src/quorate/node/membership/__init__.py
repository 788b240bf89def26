"""The node's side of cluster membership: admits peers, tracks their progress and carries out membership changes.

Read `peer_admission` first. The replicated list of members itself is in `quorate.services.membership`.
"""
