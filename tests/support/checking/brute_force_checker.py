"""A brute-force linearizability checker and a random history generator, used to test the real checker.

It tries every order and has its own models. It is slow, but simple enough to trust.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import replace

from quorate.checking.history import JsonValue, Operation

ObjectState = list[JsonValue]
"""The value of a register or key, the holder of a lock, or the items of a queue."""


def is_linearizable(operations: list[Operation], model: str) -> bool:
    for key in dict.fromkeys(operation.key for operation in operations):
        key_operations = [operation for operation in operations if operation.key == key]
        if not any(is_valid_order(order, model) for order in candidate_orders(key_operations)):
            return False
    return True


def candidate_orders(operations: list[Operation]) -> Iterator[tuple[Operation, ...]]:
    """Yield every order that respects real time, for every subset of the operations with unknown outcomes."""
    known = [operation for operation in operations if operation.returned_at is not None]
    unknown = [operation for operation in operations if operation.returned_at is None]
    for size in range(len(unknown) + 1):
        for applied in itertools.combinations(unknown, size):
            for order in itertools.permutations([*known, *applied]):
                if not any(precedes(late, early) for early, late in itertools.combinations(order, 2)):
                    yield order


def precedes(first: Operation, second: Operation) -> bool:
    if first.returned_at is None:
        return False
    same_process = first.process == second.process and first.line < second.line
    return first.returned_at < second.invoked_at or same_process


def is_valid_order(order: tuple[Operation, ...], model: str) -> bool:
    state: ObjectState = [] if model == "queue" else [None]
    step = {"register": value_step, "kv": value_step, "queue": queue_step, "lock": lock_step}[model]
    for operation in order:
        expected = step(state, operation)
        if operation.returned_at is not None and not result_matches(expected, operation.result):
            return False
    return True


def result_matches(expected: JsonValue, result: JsonValue) -> bool:
    """Return whether `result` equals `expected`. A success may also be recorded as null."""
    return (type(expected) is type(result) and expected == result) or (expected is True and result is None)


def value_step(state: ObjectState, operation: Operation) -> JsonValue:
    argument = operation.argument
    match operation.f:
        case "read" | "get":
            # `result_matches` would mistake the value `True` for a success, so tests use numbers and strings.
            return state[0]
        case "write" | "put":
            state[0] = argument
        case "append":
            assert isinstance(argument, str)
            state[0] = str(state[0] or "") + argument
        case "delete":
            existed = state[0] is not None
            state[0] = None
            return existed or (None if operation.result is None else False)
        case "cas":
            assert isinstance(argument, list)
            if state[0] != argument[0]:
                return False
            state[0] = argument[1]
    return True


def queue_step(state: ObjectState, operation: Operation) -> JsonValue:
    if operation.f == "enqueue":
        state.append(operation.argument)
        return True
    return state.pop(0) if state else None


def lock_step(state: ObjectState, operation: Operation) -> JsonValue:
    if operation.f == "acquire":
        if state[0] is not None:
            return False
        state[0] = operation.process
        return True
    if state[0] != operation.process:
        return False
    state[0] = None
    return True


def random_history(rng: random.Random, model: str, max_operations: int) -> list[Operation]:
    """Return a small history of overlapping operations on a correct object, possibly with corrupted results."""
    operations: list[Operation] = []
    objects: dict[str | None, ObjectState] = {}
    step: Callable[[ObjectState, Operation], JsonValue]
    step = {"register": value_step, "kv": value_step, "queue": queue_step, "lock": lock_step}[model]
    keys: list[str | None] = ["x", "y"] if model == "kv" and rng.random() < 0.3 else ["x" if model == "kv" else None]
    process = 0
    last_return: dict[int, int] = {}
    count = rng.randint(1, max_operations)
    spread = rng.choice((2, 4, 12))
    for index in range(count):
        process = rng.randint(0, 3)
        invoked = max(last_return.get(process, 0), index * 2 + rng.randint(-spread, spread))
        returned = invoked + rng.randint(0, spread * 2)
        last_return[process] = returned
        f, argument = random_call(rng, model, index)
        operations.append(Operation(process, f, rng.choice(keys), argument, None, invoked, returned, index + 1))
    # Each operation takes effect at a random time between its invocation and its return.
    effect_times = [(rng.uniform(item.invoked_at, item.returned_at or 0), item.line) for item in operations]
    for _, line in sorted(effect_times):
        operation = operations[line - 1]
        if operation.f == "delete" and rng.random() < 0.5:
            operation = replace(operation, result=True)
        state = objects.setdefault(operation.key, [] if model == "queue" else [None])
        result = step(state, operation)
        if operation.f == "delete" and operation.result is None:
            result = None
        operations[line - 1] = replace(operation, result=result)
    for _ in range(rng.choice((0, 0, 1, 2))):
        corrupt_result(rng, operations)
    return drop_outcomes(rng, operations)


def random_call(rng: random.Random, model: str, index: int) -> tuple[str, JsonValue]:
    value = rng.choice((rng.randint(1, 2), index + 10))
    if model == "queue":
        return rng.choice((("enqueue", value), ("dequeue", None)))
    if model == "lock":
        return rng.choice((("acquire", None), ("release", None)))
    old = rng.choice((None, 1, 2, index + 9))
    if model == "register":
        return rng.choice((("read", None), ("read", None), ("write", value), ("cas", [old, value])))
    text = str(rng.randint(0, 1))
    return rng.choice(
        (
            ("get", None),
            ("get", None),
            ("put", text),
            ("append", text),
            ("delete", None),
            ("cas", [rng.choice((None, "0", "1", "01")), rng.choice((None, text))]),
        )
    )


def corrupt_result(rng: random.Random, operations: list[Operation]) -> None:
    """Replace the result of a random read with another operation's value, or invert a boolean result."""
    index = rng.randrange(len(operations))
    operation = operations[index]
    if operation.f in ("read", "get", "dequeue"):
        other = rng.choice(operations)
        value = other.result if other.f == operation.f else other.argument
        if not isinstance(value, list):
            operations[index] = replace(operation, result=value)
    elif operation.f in ("cas", "acquire", "release") or (operation.f == "delete" and operation.result is not None):
        operations[index] = replace(operation, result=not operation.result)


def drop_outcomes(rng: random.Random, operations: list[Operation]) -> list[Operation]:
    """Make some outcomes unknown. After each one, the client continues as a new process."""
    process_ids: dict[int | str, int] = {}
    updated = []
    for operation in sorted(operations, key=lambda item: (item.invoked_at, item.line)):
        process = process_ids.setdefault(operation.process, int(operation.process))
        operation = replace(operation, process=process)
        if rng.random() < 0.25:
            operation = replace(operation, returned_at=None, result=None)
            process_ids[process % 4] = process + 4
        updated.append(operation)
    return updated
