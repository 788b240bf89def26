"""A seeded random workload for two-phase commit: a shop with order, stock and payment participants, run with faults."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass

import msgspec

from quorate.lab.textbook.two_phase_commit.coordinator import Coordinator
from quorate.lab.textbook.two_phase_commit.effects import Begin, RejectionReason
from quorate.lab.textbook.two_phase_commit.messages import Address
from quorate.lab.textbook.two_phase_commit.participant import Participant
from quorate.lab.textbook.two_phase_commit.table import Add, Create, Read, encode_operation
from tests.support.two_phase_commit.checker import TransactionChecker
from tests.support.two_phase_commit.environment import (
    CLIENT,
    COORDINATOR,
    Environment,
    Host,
    Instance,
    Packet,
    random_chooser,
    require,
)

ORDERS, STOCK, PAYMENT = "orders", "stock", "payment"
ARTICLES, CUSTOMERS, PRICE = 3, 5, 7
INITIAL_STOCK, INITIAL_BALANCE = 20, 60

TABLES = {
    ORDERS: {},
    STOCK: {f"article-{n}": INITIAL_STOCK for n in range(ARTICLES)},
    PAYMENT: {
        **{f"customer-{n}": INITIAL_BALANCE for n in range(CUSTOMERS)},
        **{f"till-{n}": 0 for n in range(ARTICLES)},
    },
}
TOTAL_MONEY = INITIAL_BALANCE * CUSTOMERS
OUTAGE_MS = 15_000
"""Thirty times as long as an in-doubt participant waits before it sends an inquiry."""


def decode_result(result: bytes) -> list[int | None]:
    """Return the value that each step's key had before that step."""
    return msgspec.msgpack.decode(result, type=list[int | None])


@dataclass(frozen=True, slots=True)
class FaultProfile:
    """The relative weights of the actions in a run, and the probabilities of its faults."""

    name: str
    groups: frozenset[Address]
    begin: int = 4
    deliver: int = 60
    sync: int = 30
    tick: int = 8
    crash: int = 0
    restart: int = 0
    take_over: int = 0
    loss: float = 0.0
    """The probability that a packet is lost. The next two fields are also probabilities per packet."""
    duplication: float = 0.0
    lateness: float = 0.0
    """The probability that a packet is held back for up to a second, so that others overtake it."""
    slow: float = 0.0
    """The probability that an instance's disk or group is slow. A slow leader takes long to notice that it is
    deposed.
    """
    audits: float = 0.35
    """The probability that a transaction is an audit."""
    articles: int = ARTICLES
    """The number of articles that are ordered. Fewer articles cause more conflicts."""


ALL_HOSTS = frozenset((COORDINATOR, *TABLES))
NO_HOSTS: frozenset[Address] = frozenset()

FAULT_PROFILES = (
    FaultProfile("reordering", NO_HOSTS),
    FaultProfile("bad network", NO_HOSTS, loss=0.2, duplication=0.2),
    FaultProfile("crashes", NO_HOSTS, crash=2, restart=6),
    FaultProfile("crashes and a bad network", NO_HOSTS, crash=2, restart=6, loss=0.1, duplication=0.2),
    FaultProfile(
        "the coordinator is a group", frozenset((COORDINATOR,)), crash=1, restart=6, take_over=2, duplication=0.2
    ),
    FaultProfile("all hosts are groups", ALL_HOSTS, crash=1, restart=6, take_over=1, loss=0.05, duplication=0.2),
    FaultProfile(
        "leaders change often", ALL_HOSTS, begin=2, deliver=80, sync=20, crash=1, take_over=3, duplication=0.3
    ),
    FaultProfile(
        "leaders change often, and disks are slow", ALL_HOSTS, sync=10, tick=4, crash=1, take_over=3, duplication=0.3
    ),
    # The clock advances slowly here, so that other transactions interleave before a waiting one times out.
    FaultProfile("late packets", NO_HOSTS, tick=1, lateness=0.1, audits=0.6, articles=2),
    FaultProfile("late packets and crashes", NO_HOSTS, tick=1, crash=2, restart=8, lateness=0.1, articles=2),
    FaultProfile("some leaders are slow", ALL_HOSTS, begin=2, tick=2, crash=1, take_over=2, slow=0.5),
    FaultProfile(
        "the coordinator's leaders are slow", frozenset((COORDINATOR,)), tick=6, take_over=4, loss=0.05, slow=0.7
    ),
)


class Shop:
    """One run of the workload. `check` raises `Violation`, and `counts` records which cases were exercised."""

    def __init__(self, seed: int) -> None:
        self.profile = FAULT_PROFILES[seed % len(FAULT_PROFILES)]
        self.random = random.Random(seed)
        self.env = Environment(TABLES, self.profile.groups)
        self.checker = TransactionChecker(self.env)
        self.counts: Counter[str] = Counter()
        self._orders = 0
        self._delayed_packets: list[tuple[int, Packet]] = []
        """Pairs of (release time, packet)."""
        self._slow_instances: list[Instance] = []

    def run(self, steps: int) -> None:
        profile = self.profile
        actions = (self.begin, self.deliver, self.sync, self.tick, self.crash, self.restart, self.take_over)
        weights = (
            profile.begin,
            profile.deliver,
            profile.sync,
            profile.tick,
            profile.crash,
            profile.restart,
            profile.take_over,
        )
        for action in self.random.choices(actions, weights, k=steps):
            action()
        self.outage()
        self.heal()
        self.check()

    # --- actions ---------------------------------------------------------------------------

    def begin(self) -> None:
        host = self.env.hosts[COORDINATOR]
        if not host.instances:
            return
        instance = self.random.choice(host.instances)
        machine = instance.machine
        assert isinstance(machine, Coordinator)
        number, operations = machine.next_number, self.random_operations()
        is_new = not self.checker.begun or self.random.random() > 0.1
        if not is_new:
            number = self.random.choice(sorted(self.checker.begun))
        rejection = self.env.step(host, instance, Begin(number, CLIENT, operations))
        if rejection is None:
            require(is_new, "unique numbers", f"the reused transaction number {number} was not rejected")
            self.checker.begun[number] = operations
        else:
            # A deposed leader does not know the numbers that its successor has used.
            expected = (
                {RejectionReason.NOT_READY}
                if is_new
                else {RejectionReason.STALE_NUMBER, RejectionReason.NUMBER_OUT_OF_RANGE, RejectionReason.NOT_READY}
            )
            require(
                rejection.reason in expected,
                "unique numbers",
                f"transaction {number} was rejected for an unexpected reason: {rejection.message}",
            )
            self.counts["rejected"] += 1

    def random_operations(self) -> dict[Address, bytes]:
        article = self.random.randrange(self.profile.articles)
        customer = self.random.randrange(CUSTOMERS - ARTICLES + self.profile.articles)
        quantity = self.random.randrange(1, 4)
        roll = self.random.random()
        if roll < 0.75 - self.profile.audits:
            self._orders += 1
            return {
                ORDERS: encode_operation(Create(f"order-{self._orders}", quantity)),
                STOCK: encode_operation(Add(f"article-{article}", -quantity)),
                PAYMENT: encode_operation(
                    Add(f"customer-{customer}", -quantity * PRICE), Add(f"till-{article}", quantity * PRICE)
                ),
            }
        if roll < 0.75:
            # An audit, which must see a consistent snapshot of the stock and revenue of two articles.
            audited = (article, (article + 1) % ARTICLES)
            return {
                STOCK: encode_operation(*(Read(f"article-{n}") for n in audited)),
                PAYMENT: encode_operation(*(Read(f"till-{n}") for n in audited)),
            }
        if roll < 0.9:
            other = (customer + 1) % CUSTOMERS
            return {PAYMENT: encode_operation(Add(f"customer-{customer}", -5), Add(f"customer-{other}", 5))}
        # A partial refund. The order may not exist, or may be smaller than the refund.
        return {
            ORDERS: encode_operation(Add(f"order-{self.random.randrange(1, self._orders + 2)}", -quantity)),
            STOCK: encode_operation(Add(f"article-{article}", quantity)),
            PAYMENT: encode_operation(
                Add(f"customer-{customer}", quantity * PRICE), Add(f"till-{article}", -quantity * PRICE)
            ),
        }

    def deliver(self) -> None:
        packets = self.env.packets
        if not packets:
            return
        # Prefer newer packets, so that older ones are often overtaken, sometimes for a long time.
        index = max(self.random.randrange(len(packets)) for _ in range(self.random.randrange(1, 4)))
        roll = self.random.random()
        if roll < self.profile.loss:
            packets.pop(index)
            self.counts["lost"] += 1
        elif roll < self.profile.loss + self.profile.duplication:
            self.env.deliver(packets[index], random_chooser(self.random))
            self.counts["repeated"] += 1
        elif roll < self.profile.loss + self.profile.duplication + self.profile.lateness:
            self._delayed_packets.append((self.env.now_ms + self.random.randrange(1000), packets.pop(index)))
            self.counts["late"] += 1
        else:
            self.env.deliver(packets.pop(index), random_chooser(self.random))

    def sync(self) -> None:
        waiting = [
            (host, instance) for host in self.env.hosts.values() for instance in host.instances if instance.unsynced
        ]
        if not waiting:
            return
        host, instance = self.random.choice(waiting)
        if not any(instance is slow for slow in self._slow_instances) or self.random.random() < 0.1:
            self.env.sync(host, instance)

    def tick(self) -> None:
        self.env.tick(self.random.randrange(1, 200))
        self._release_delayed(self.env.now_ms)

    def _release_delayed(self, through_ms: int) -> None:
        self.env.packets += [packet for due_ms, packet in self._delayed_packets if due_ms <= through_ms]
        self._delayed_packets = [(due_ms, packet) for due_ms, packet in self._delayed_packets if due_ms > through_ms]

    def crash(self) -> None:
        host = self._random_host()
        if not host.instances:
            return
        instance = self.random.choice(host.instances)
        unsynced = sum(len(effects.records) for effects in instance.unsynced)
        self.counts["crashed with unsynced records"] += unsynced > 0
        self.env.crash(host, instance, self.random.randrange(unsynced + 1))
        if host.is_group and not host.instances:
            self.env.start(host)

    def restart(self) -> None:
        host = self._random_host()
        if not host.instances:
            self._start(host)

    def take_over(self) -> None:
        """Start a new leader in a group, without the old leader noticing."""
        host = self._random_host()
        if host.is_group:
            self._start(host)
            self.counts["taken over"] += 1

    def outage(self) -> None:
        """Make one participant unreachable for a long time. If it has voted yes, it must keep waiting."""
        for _ in range(3):
            self.begin()
        for _ in range(self.random.randrange(60)):
            self.random.choice((self.deliver, self.sync))()
        name = self.random.choice(list(TABLES))
        self.env.pass_time(OUTAGE_MS, lost_to=(name,))
        self.counts["in doubt for long"] += any(
            isinstance(instance.machine, Participant) and bool(instance.machine.in_doubt)
            for instance in self.env.hosts[name].instances
        )

    def _random_host(self) -> Host:
        return self.random.choice(list(self.env.hosts.values()))

    def _start(self, host: Host) -> None:
        self.counts["restarted in doubt"] += bool(getattr(host.state, "prepared", None))
        self.counts["restarted with commits"] += bool(getattr(host.state, "committed", None))
        instance = self.env.start(host)
        if self.random.random() < self.profile.slow:
            self._slow_instances.append(instance)

    # --- end of the run --------------------------------------------------------------------

    def heal(self) -> None:
        """End all faults: restart every process, elect a new leader in every group, and let time pass."""
        for host in self.env.hosts.values():
            if host.is_group:
                for instance in list(host.instances):
                    self.env.crash(host, instance)
            if not host.instances:
                self._start(host)
        self._release_delayed(self.env.now_ms + 1000)
        self.env.pass_time(3000)

    def check(self) -> None:
        self.checker.check()
        orders, stock, payment = (self.env.hosts[name].table.values for name in (ORDERS, STOCK, PAYMENT))
        sold = sum(orders.values())
        require(
            sum(payment.values()) == TOTAL_MONEY,
            "money",
            f"the balances add up to {sum(payment.values())}, expected {TOTAL_MONEY}",
        )
        require(
            sum(stock.values()) == INITIAL_STOCK * ARTICLES - sold,
            "articles",
            f"{sold} articles were sold, but the stock is {stock}",
        )
        revenue = sum(value for key, value in payment.items() if key.startswith("till-"))
        require(revenue == sold * PRICE, "money", f"{sold} articles were sold, but the revenue is {revenue}")
        self._check_audits()
        self.counts["fenced"] = self.env.fenced
        for is_committed in self.checker.decisions.values():
            self.counts["committed" if is_committed else "aborted after prepare"] += 1
        self.counts["begun"] = len(self.checker.begun)
        self.counts["outcomes"] = len(self.env.outcomes)

    def _check_audits(self) -> None:
        for outcome in self.env.outcomes:
            if outcome.committed and set(outcome.results) == {STOCK, PAYMENT}:
                in_stock, revenue = (decode_result(outcome.results[name]) for name in (STOCK, PAYMENT))
                for remaining, money in zip(in_stock, revenue, strict=True):
                    require(
                        money == (INITIAL_STOCK - (remaining or 0)) * PRICE,
                        "audits",
                        f"an audit saw the stock {in_stock} with the revenue {revenue}",
                    )
                self.counts["audits"] += 1


def run(seed: int, steps: int = 2000) -> Shop:
    """Run and check one seed.

    Raises:
        Violation: A property of the transactions was broken.
        AssertionError: An assertion failed in the code under test.
    """
    shop = Shop(seed)
    shop.run(steps)
    return shop
