"""Decides which client gives way when a shared resource, such as connections or watch memory, is used up.

A fixed limit per address would be either too low for a proxy or too high to stop an attacker with several addresses.
Instead, any client may use all of a resource while nobody else needs it. Once it is used up, a new request takes the
place of something that the largest consumer holds, and only the largest consumer is refused. This converges to max-min
fairness, like "longest queue drop" in routers (Suter and others, 1998).

Consumers are compared first by authenticated user, and then by host within that user. Users behind one proxy are
therefore independent, and further addresses give a user no larger share. All anonymous clients count as one user.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Generic, NamedTuple, TypeVar

ANONYMOUS_WEIGHT: Final = 8
"""What anonymous clients hold counts this many times. Together, they can take at most a ninth from a user."""

T = TypeVar("T")


class ClientId(NamedTuple):
    """The client to which the use of a resource is charged."""

    user: str
    """Empty unless the client has proved who it is."""
    host: str


UNKNOWN_CLIENT: Final = ClientId("", "")


class _Totals:
    """Positive amounts by name, with a search for the largest."""

    def __init__(self) -> None:
        self.amounts: dict[str, int] = {}
        self._largest = ""
        self._reuses_left = 0

    def add(self, name: str, amount: int) -> None:
        if total := self.amounts.get(name, 0) + amount:
            self.amounts[name] = total
        else:
            del self.amounts[name]

    def largest(self) -> str:
        """Return the name with the largest amount. A long search is reused, so that a flood cannot keep us busy."""
        self._reuses_left -= 1
        if self._reuses_left < 0 or self._largest not in self.amounts:
            self._largest = max(self.amounts, key=self.amounts.__getitem__)
            self._reuses_left = len(self.amounts) // 64
        return self._largest


class FairShare(Generic[T]):
    """Accounts for the holders of one resource by client. The owner enforces the limit, and evicts the victims.

    Example:
        ```python
        if len(streams) >= MAX_STREAMS:
            if (victim := streams.find_victim(client)) is None:
                return reject(stream)
            streams.remove(victim)
            victim.close()
        streams.add(stream, client)
        ```
    """

    def __init__(self) -> None:
        self._clients: dict[T, ClientId] = {}
        self._holders: dict[ClientId, dict[T, int]] = {}
        """The amount of each holder of a client, oldest first."""
        self._users = _Totals()
        self._hosts: dict[str, _Totals] = {}

    def __len__(self) -> int:
        return len(self._clients)

    def holders(self) -> Iterator[T]:
        return iter(self._clients)

    def holders_of(self, client: ClientId) -> Iterator[T]:
        """Iterate over a client's holders, oldest first."""
        return iter(self._holders.get(client, {}))

    def client_of(self, holder: T) -> ClientId | None:
        return self._clients.get(holder)

    def amount_of(self, holder: T) -> int:
        client = self._clients.get(holder)
        return 0 if client is None else self._holders[client][holder]

    def add(self, holder: T, client: ClientId, amount: int = 1) -> None:
        """Add a positive amount to a holder. If it belonged to another client, all that it holds moves to this one."""
        if self._clients.get(holder, client) != client:
            amount += self.remove(holder)
        if client not in self._holders:
            self._holders[client] = {}
            if client.user not in self._hosts:
                self._hosts[client.user] = _Totals()
        self._clients[holder] = client
        self._change(holder, client, amount)

    def subtract(self, holder: T, amount: int) -> None:
        self._change(holder, self._clients[holder], -amount)

    def remove(self, holder: T) -> int:
        """Forget a holder, and return its amount, which is 0 if it is unknown."""
        if amount := self.amount_of(holder):
            self.subtract(holder, amount)
        return amount

    def renew(self, holder: T) -> None:
        """Make a holder the newest of its client, unless it is unknown."""
        if (client := self._clients.get(holder)) is not None:
            holders = self._holders[client]
            holders[holder] = holders.pop(holder)

    def _change(self, holder: T, client: ClientId, amount: int) -> None:
        holders, hosts = self._holders[client], self._hosts[client.user]
        self._users.add(client.user, amount if client.user else ANONYMOUS_WEIGHT * amount)
        hosts.add(client.host, amount)
        if total := holders.get(holder, 0) + amount:
            holders[holder] = total
            return
        del holders[holder], self._clients[holder]
        if not holders:
            del self._holders[client]
            if not hosts.amounts:
                del self._hosts[client.user]

    def larger_client(self, client: ClientId, amount: int = 1) -> ClientId | None:
        """Return the largest consumer, if it holds more than `client` would with an additional `amount`."""
        if not self._clients:
            return None
        user, users = self._users.largest(), self._users.amounts
        if users[user] > users.get(client.user, 0) + amount:
            return ClientId(user, self._hosts[user].largest())
        if (hosts := self._hosts.get(client.user)) is not None:
            host = hosts.largest()
            if hosts.amounts[host] > hosts.amounts.get(client.host, 0) + amount:
                return ClientId(client.user, host)
        return None

    def find_victim(self, client: ClientId, amount: int = 1) -> T | None:
        """Return the holder that must make room for `client`, or None if `client` must be refused.

        It is the newest holder of the largest consumer, so that the older ones are left undisturbed.
        """
        larger = self.larger_client(client, amount)
        return None if larger is None else next(reversed(self._holders[larger]))

    def oldest_anonymous(self) -> T | None:
        """Return the oldest holder of the largest anonymous host, or None if no holder is anonymous.

        This is the victim if a new client needs the resource in order to say who it is. That client cannot be refused
        for its address, which it may share with an attacker.
        """
        hosts = self._hosts.get("")
        return None if hosts is None else next(iter(self._holders[ClientId("", hosts.largest())]))


def host_of(peer: object) -> str:
    """Return the host in a socket address, or in the text `host:port`."""
    return str(peer[0]) if isinstance(peer, tuple) and peer else str(peer).rpartition(":")[0] or str(peer)
