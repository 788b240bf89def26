"""Runs kazoo's unmodified lock, counter and election recipes against a Quorate cluster.

Try killing nodes while it runs. Five clients compete for one lock, and the holder increments a counter. Five more
connections run a leader election. At the end, the counter is compared with the number of acknowledged increments.

    .venv/bin/pip install kazoo
    .venv/bin/python examples/kazoo_recipes.py [--hosts HOST:PORT,...] [--seconds 20]
"""

from __future__ import annotations

import argparse
import threading
import time
from dataclasses import dataclass, field

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException

DEFAULT_HOSTS = "127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183"
CLIENTS = 5


@dataclass
class Stats:
    """Counters shared by all clients, used to check mutual exclusion and the final counter value."""

    acknowledged: int = 0
    in_doubt: int = 0
    overlaps: int = 0
    longest_wait_s: float = 0.0
    holders: list[str] = field(default_factory=list)
    mutex: threading.Lock = field(default_factory=threading.Lock)

    def enter(self, name: str) -> None:
        with self.mutex:
            self.overlaps += bool(self.holders)
            self.holders.append(name)

    def leave(self, name: str) -> None:
        with self.mutex:
            self.holders.remove(name)


def run_lock_client(name: str, hosts: str, deadline: float, stats: Stats) -> None:
    """Repeatedly acquire the lock, increment the counter and release the lock, until the deadline."""
    client = KazooClient(hosts=hosts, timeout=4.0)
    client.start()
    counter = client.Counter("/recipes/counter")
    lock = client.Lock("/recipes/lock", name)
    while time.monotonic() < deadline:
        requested_at = time.monotonic()
        try:
            with lock:
                stats.enter(name)
                try:
                    stats.longest_wait_s = max(stats.longest_wait_s, time.monotonic() - requested_at)
                    waiters = [other for other in lock.contenders() if other != name]
                    counter += 1
                    stats.acknowledged += 1
                    print(f"{name} holds the lock; waiting: {' '.join(waiters) or 'nobody'}", flush=True)
                finally:
                    stats.leave(name)
        except KazooException as error:
            # The outcome is unknown: the increment may or may not have been applied.
            stats.in_doubt += 1
            print(f"{name}: {type(error).__name__}, trying again", flush=True)
    client.stop()
    client.close()


def run_election_client(name: str, hosts: str, deadline: float) -> None:
    """Campaign in the election until the deadline, and lead for one second after each win."""
    client = KazooClient(hosts=hosts, timeout=4.0)
    client.start()
    election = client.Election("/recipes/election", name)

    def act_as_leader() -> None:
        print(f"{name} is elected", flush=True)
        time.sleep(1)

    while time.monotonic() < deadline:
        try:
            election.run(act_as_leader)
        except KazooException as error:
            print(f"{name}: {type(error).__name__}, campaigning again", flush=True)
    client.stop()
    client.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", default=DEFAULT_HOSTS)
    parser.add_argument("--seconds", type=float, default=20)
    options = parser.parse_args()
    stats = Stats()
    client = KazooClient(hosts=options.hosts)
    client.start(timeout=10)
    client.ensure_path("/recipes")
    initial_value = client.Counter("/recipes/counter").value
    deadline = time.monotonic() + options.seconds
    threads = []
    for number in range(CLIENTS):
        name = f"client-{number}"
        threads.append(threading.Thread(target=run_lock_client, args=(name, options.hosts, deadline, stats)))
        threads.append(threading.Thread(target=run_election_client, args=(name, options.hosts, deadline), daemon=True))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=options.seconds + 10)
    increments = client.Counter("/recipes/counter").value - initial_value
    print(
        f"counted {increments}; acknowledged {stats.acknowledged}, in doubt {stats.in_doubt}; "
        f"two holders at once: {stats.overlaps} times; longest wait {stats.longest_wait_s:.2f} s"
    )
    client.stop()
    is_correct = stats.acknowledged <= increments <= stats.acknowledged + stats.in_doubt and not stats.overlaps
    return 0 if is_correct else 1


if __name__ == "__main__":
    raise SystemExit(main())
