"""Measures how long the linearizability checker takes on generated histories.

    python bench/linearizability_checker.py                    # 10,000 operations, 16 clients, 10 keys
    python bench/linearizability_checker.py --operations 6000 --clients 20 --keys 1

The histories come from a simulated linearizable store. Clients run concurrently, each performs its operations
sequentially, and each operation takes effect at a random moment between invocation and response. Some histories are
valid and some have one stale read. In some, writes have unknown outcomes and their clients are replaced.
"""

from __future__ import annotations

import argparse
import heapq
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from quorate.checking.history import JsonValue, Operation
from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV

TARGET_S = 3.0
"""The time limit for 10,000 operations by 16 clients on 10 keys."""
FEW_VALUES = 5
ALL_OPERATIONS = ("get", "get", "get", "put", "put", "append", "cas", "delete")


@dataclass(frozen=True)
class Shape:
    """The size and operation mix of a generated history.

    Its `repr` seeds the random generator, so renaming the class or a field changes the histories.
    """

    operations: int
    clients: int
    keys: int
    unknown: int
    """The number of writes that get no response. Half of them still take effect, possibly much later."""
    values: int
    """The number of distinct values that writes choose from."""
    f: tuple[str, ...] = ("get", "get", "put", "put", "cas")


def generate_history(shape: Shape, seed: int) -> list[Operation]:
    """Return a history that is linearizable by construction."""
    rng = random.Random(f"{seed}/{shape}")
    store: dict[str, JsonValue] = {}
    operations: list[Operation] = []
    unknown = set(rng.sample(range(shape.operations), shape.unknown))
    events: list[tuple[float, int, Callable[[float], None]]] = []
    sequence = 0

    def schedule(moment: float, callback: Callable[[float], None]) -> None:
        nonlocal sequence
        sequence += 1
        heapq.heappush(events, (moment, sequence, callback))

    def client(process: int) -> Callable[[float], None]:
        def invoke(now: float) -> None:
            number = len(operations)
            if number == shape.operations:
                return
            f = rng.choice(shape.f)
            while number in unknown and f == "get":
                f = rng.choice(shape.f)
            key = f"key-{rng.randrange(shape.keys)}"
            new_value = f"value-{rng.randrange(shape.values)}"
            arguments: dict[str, JsonValue] = {
                "put": new_value,
                "append": f"{number},",
                "cas": [store.get(key), new_value],
            }
            argument = arguments.get(f)
            operations.append(Operation(process, f, key, argument, None, now, None, number + 1))
            effect_time = now + rng.expovariate(1.0)
            if number not in unknown:
                schedule(effect_time, lambda now: take_effect(number))
                schedule(effect_time + rng.expovariate(1.0), lambda now: respond(number, now))
            else:
                if rng.random() < 0.5:
                    schedule(now + rng.expovariate(0.02), lambda now: take_effect(number))
                schedule(now + 10.0, client(process + shape.clients))

        return invoke

    def take_effect(number: int) -> None:
        operation = operations[number]
        key, argument = operation.key or "", operation.argument
        result: JsonValue = True
        if operation.f == "get":
            result = store.get(key)
        elif operation.f == "put":
            store[key] = argument
        elif operation.f == "delete":
            result = store.pop(key, None) is not None
        elif operation.f == "append":
            store[key] = f"{store.get(key) or ''}{argument}"
        elif isinstance(argument, list):
            result = store.get(key) == argument[0]
            if result:
                store[key] = argument[1]
        operations[number] = replace(operation, result=result)

    def respond(number: int, now: float) -> None:
        operations[number] = replace(operations[number], returned_at=now)
        schedule(now + rng.expovariate(4.0), client(int(operations[number].process)))

    for process in range(shape.clients):
        schedule(rng.random(), client(process))
    while events:
        now, _, callback = heapq.heappop(events)
        callback(now)
    return operations


def inject_stale_read(operations: list[Operation]) -> list[Operation]:
    """Return a copy of the history in which one read in the last tenth returns a much older value."""
    for number in range(len(operations) * 9 // 10, len(operations)):
        late = operations[number]
        for early in operations[len(operations) // 2 :]:
            if late.f == early.f == "get" and early.key == late.key and early.result not in (None, late.result):
                return [*operations[:number], replace(late, result=early.result), *operations[number + 1 :]]
    raise ValueError("too few operations to inject a stale read")


def measure(name: str, operations: list[Operation], expected: Verdict) -> None:
    started_s = time.process_time()
    result = check(operations, KV)
    elapsed_s = time.process_time() - started_s
    verdict = "as expected" if result.verdict is expected else f"WRONG, expected {expected.value}"
    counterexample_note = f", {len(result.counterexample)} operations shown" if result.counterexample else ""
    print(
        f"{name:<52} {elapsed_s:>7.2f} s  {'met' if elapsed_s < TARGET_S else 'MISSED'}  {result.steps:>10,} steps  "
        f"{result.verdict.value}: {verdict}{counterexample_note}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--operations", type=int, default=10_000)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--keys", type=int, default=10)
    parser.add_argument("--unknown", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    many_values = options.operations * 100
    base = Shape(options.operations, options.clients, options.keys, 0, many_values)
    shapes = {
        "unique values": base,
        "unique values, some unknown": replace(base, unknown=options.unknown),
        f"{FEW_VALUES} values": replace(base, values=FEW_VALUES),
        f"{FEW_VALUES} values, some unknown": replace(base, values=FEW_VALUES, unknown=options.unknown),
        "appends": replace(base, f=("get", "append")),
        "appends, some unknown": replace(base, f=("get", "append"), unknown=options.unknown),
        "everything, some unknown": replace(base, f=ALL_OPERATIONS, unknown=options.unknown),
        f"everything, {FEW_VALUES} values, some unknown": replace(
            base, f=ALL_OPERATIONS, unknown=options.unknown, values=FEW_VALUES
        ),
    }
    print(f"{options.operations:,} operations, {options.clients} clients, {options.keys} keys; target {TARGET_S:g} s")
    for name, shape in shapes.items():
        operations = generate_history(shape, options.seed)
        measure(name, operations, Verdict.VALID)
        if shape.values == many_values and "append" not in shape.f:
            measure(f"{name}, one read wrong", inject_stale_read(operations), Verdict.INVALID)


if __name__ == "__main__":
    main()
