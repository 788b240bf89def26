"""A batch job that survives killed workers: `python examples/batch_job.py`.

Workers count the primes below 100,000 in ten chunks, which they take from a queue. When a worker dies, its lease
expires and the queue delivers its chunk again. Delivery is at least once, so one transaction both adds a chunk's result
to the total and records the job's ID. Effects outside Quorate need their own deduplication. See docs/guides/queues.md.
"""

import math
import multiprocessing
import signal
import sys
import time
from contextlib import ExitStack, suppress

import quorate
from quorate.testing import Cluster

LIMIT, CHUNK_SIZE, EXPECTED_PRIMES = 100_000, 10_000, 9_592


def count_primes(start: int, stop: int) -> int:
    return sum(all(n % divisor for divisor in range(2, math.isqrt(n) + 1)) for n in range(max(start, 2), stop))


def add_once(client: quorate.Client, job_id: str, primes: int) -> bool:
    """Add a job's result to the total. Return False if an earlier attempt has already added it."""
    while True:
        try:
            with client.transaction() as t:
                if t.get(f"primes/done/{job_id}") is not None:
                    return False
                total = t.get("primes/total")
                t.put("primes/total", primes + (total.json() if total else 0))
                t.put(f"primes/done/{job_id}", primes)
            return True
        except quorate.Conflict, quorate.OutcomeUnknown:
            continue  # Another worker committed first, or the response was lost. The recorded ID makes a retry safe.


def work(address: str, name: str, crash_point: str | None) -> None:
    """Process chunks in a worker process, which gets SIGKILL when it reaches `crash_point`."""

    def report(job: quorate.Job, event: str) -> None:
        print(f"  Worker {name}, chunk {job.value}, attempt {job.attempt}: {event}\n", end="", flush=True)

    def crash_at(job: quorate.Job, point: str) -> None:
        if point == crash_point:
            report(job, f"SIGKILL {point}")
            signal.raise_signal(signal.SIGKILL)

    with quorate.Client(address) as client:
        for job in client.queue("primes", ttl=2):  # The short lease only makes the example faster.
            # The end of the block completes the job. After LockLost, the queue delivers it again.
            with suppress(quorate.LockLost), job:
                primes = count_primes(job.value * CHUNK_SIZE, (job.value + 1) * CHUNK_SIZE)
                crash_at(job, "before adding its result")
                is_new = add_once(client, job.id, primes)
                crash_at(job, "after adding its result, but before completing the job")
                report(job, f"added {primes} primes" if is_new else "skipped, because the total already includes it")


def main() -> None:
    print("Starting three nodes...")
    with Cluster() as cluster, quorate.Client(cluster.address) as client, ExitStack() as workers:
        queue = client.queue("primes")
        queue.put_many(range(LIMIT // CHUNK_SIZE))
        print("Ten chunks are queued. Workers A and B will be killed, and C and D will take over.")
        crash_points = {"A": "before adding its result", "B": "after adding its result, but before completing the job"}
        for name in "ABCD":
            arguments = (cluster.address, name, crash_points.get(name))
            worker = multiprocessing.get_context("spawn").Process(target=work, args=arguments, daemon=True)
            handler = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Inherited, so that only the parent handles Ctrl-C.
            worker.start()
            workers.callback(worker.kill)
            signal.signal(signal.SIGINT, handler)
            if name in crash_points:
                worker.join(60)
                if worker.exitcode != -signal.SIGKILL:
                    sys.exit(f"FAILED: worker {name} was not killed; its exit code is {worker.exitcode}.")

        deadline_s = time.monotonic() + 60
        while (counts := queue.counts()).waiting or counts.delayed or counts.in_flight:
            if time.monotonic() > deadline_s:
                sys.exit(f"FAILED: the batch did not finish: {counts}")
            time.sleep(0.1)
        total = entry.json() if (entry := client.get("primes/total")) else 0
        if total != EXPECTED_PRIMES:
            sys.exit(f"FAILED: counted {total} primes instead of {EXPECTED_PRIMES}.")
    print(f"OK: there are {total} primes below {LIMIT}. No chunk was lost or counted twice.")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the workers after `kill` too.
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
