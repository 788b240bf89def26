"""The interface through which RPC handlers propose commands and receive their outcomes.

```python
proposer.propose(commands.grant(lease_id, ttl_s), call)  # the result becomes the call's response
proposer.propose_as_leader([commands.expire(lease_id, epoch)], [ExpiryProposal(...)], leadership.term)
```

Commands proposed in the same event loop iteration are submitted to the group together. Each outcome is delivered
exactly once, on the event loop's thread. It is delivered from inside `propose` only if the command is rejected
immediately. A call fails when it times out and its late outcome is dropped, whereas a `Proposal` keeps waiting.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeAlias

from quorate.net.grpc.api import Call
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import Cost
from quorate.services.etcd.store.result import Result


class Proposal:
    """Base class for the callbacks that receive the outcome of an etcd command proposed to the consensus group.

    Use it for commands that have no client, or that need more than a plain response. It is not an `abc.ABC`, because an
    `isinstance` check against an ABC costs as much as sending a small response.
    """

    __slots__ = ()
    caller: Call | None = None
    """The call whose credentials the command runs with, or None for an internal command."""

    def on_applied(self, result: Result) -> None:
        """Handle the result of the applied command, which may be an error.

        Like `Frontend.on_applied`, this is called synchronously after the store has applied the batch.
        """
        raise NotImplementedError

    def on_failed(self, error: EtcdError) -> None:
        """Handle a failure after which no result will arrive.

        If `error` is one of `write_queue.REJECTION_ERRORS`, the command was definitely not applied. Otherwise it may
        have been applied, or may still be.
        """
        raise NotImplementedError


Waiter: TypeAlias = Call | Proposal
"""A plain `Call` is the cheapest waiter. It receives the result's header and body, or its error, as the response."""


class Proposer(Protocol):
    """The interface through which etcd's RPC handlers submit commands to consensus and receive each outcome once."""

    def propose(self, command: bytes, waiter: Waiter, cost: Cost | None = None) -> None:
        """Propose a validated command.

        The waiter may fail before this method returns, for example if the command is too large.

        Args:
            command: The command, encoded as defined in `quorate.services.etcd.store.commands`.
            waiter: Receives the outcome.
            cost: The estimated cost of applying the command, if it is an expensive transaction.
        """
        ...

    def propose_as_leader(self, commands: Sequence[bytes], waiters: Sequence[Proposal], term: int) -> None:
        """Propose small commands that are valid only while this node is the leader in `term` (see `Group.submit`)."""
        ...
