"""The door's side of leases: who keeps them alive, and when they end (see `keeper`)."""

from quorate.services.etcd.lease.lessor import LeaseKeeper

__all__ = ["LeaseKeeper"]
