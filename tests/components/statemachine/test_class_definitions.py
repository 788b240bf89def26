"""Tests for `quorate.StateMachine` classes: commands, snapshots, and the errors for invalid definitions."""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import enum
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import pytest

import quorate
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.errors import InvalidCommand, StateMachineFailed
from quorate.statemachine.store import CommandFailure, MachineDefinition, StateMachineStore, run_query
from tests.support.bank_state_machine import Account, Bank, Company
from tests.support.sample_state_machine import SoldOut, Stock


def restore_copy(
    store: StateMachineStore[Any], definition: MachineDefinition[Any] | None = None
) -> StateMachineStore[Any]:
    """Return a new store restored from a snapshot of `store`."""
    other = StateMachineStore(definition or store.definition)
    loader = other.restore()
    for chunk in store.snapshot():
        loader.feed(chunk)
    loader.finish()
    return other


def apply_command(
    store: StateMachineStore[Any], method: Callable[..., Any], *args: Any, at_ms: int = 0, **kwargs: Any
) -> Any:
    """Encode and apply one command as a node would, and return its result."""
    (result,) = store.apply([store.definition.command_codec.encode(method, args, kwargs)], at_ms)
    return result


# --- commands --------------------------------------------------------------------------------


def test_command_is_applied_with_its_arguments() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    assert apply_command(store, Stock.add, "apples", 3, at_ms=1_000) == 3
    assert apply_command(store, Stock.add, count=2, item="apples", at_ms=2_000) == 5
    assert apply_command(store, Stock.add, "pears") == 1
    assert (store.machine.items, store.applied_count) == ({"apples": 5, "pears": 1}, 3)


def test_command_error_is_returned_as_a_result() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    result = apply_command(store, Stock.take, "apples", 1)
    assert isinstance(result, CommandFailure)
    assert isinstance(result.error, SoldOut) and result.error.args == ("apples", 1)
    assert apply_command(store, Stock.add, "apples") == 1


def test_unexpected_exception_is_fatal_and_names_the_call() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    apply_command(store, Stock.add, "apples")
    with pytest.raises(
        StateMachineFailed, match=r"Stock\.share\('apples', 0\) raised ZeroDivisionError: .* quorate\.Com"
    ):
        apply_command(store, Stock.share, "apples", 0)
    with pytest.raises(StateMachineFailed, match=r"Stock\.share\('x+\.\.\.\) raised KeyError") as failed:
        apply_command(store, Stock.share, "x" * 10_000, 1)
    assert len(str(failed.value)) < 11_000, "the arguments are truncated"


class Careless(quorate.StateMachine):
    """A state machine whose commands fail in unusual ways."""

    count: int = 0

    @quorate.command
    def leave(self) -> None:
        self.count += 1
        raise SystemExit(3)

    @quorate.command
    def give_up(self) -> None:
        self.count += 1
        raise asyncio.CancelledError

    @quorate.command
    def names(self) -> Any:
        return {}.keys()

    @quorate.command
    def say(self, command: str) -> str:
        return command


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (Careless.leave, r"Careless\.leave\(\) raised SystemExit: 3"),
        (Careless.give_up, r"Careless\.give_up\(\) raised CancelledError"),
        (Careless.names, r"Careless\.names\(\) returned a dict_keys, which cannot be copied"),
    ],
)
def test_base_exception_or_uncopyable_result_is_fatal(command: Callable[..., Any], message: str) -> None:
    with pytest.raises(StateMachineFailed, match=message):
        apply_command(StateMachineStore(MachineDefinition(Careless)), command)


def test_command_result_is_a_copy() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    apply_command(store, Stock.add, "apples")
    returned = apply_command(store, Stock.everything)
    apply_command(store, Stock.add, "apples")
    returned["pears"] = 7
    assert (returned, store.machine.items) == ({"apples": 1, "pears": 7}, {"apples": 2})


def test_command_parameter_may_share_a_name_with_a_submit_parameter(tmp_path: Path) -> None:
    node = quorate.AsyncReplicated(Careless, node=0, members={0: "127.0.0.1:7000"}, data_dir=tmp_path)
    with pytest.raises(quorate.NodeStopped):
        asyncio.run(node.submit(Careless.say, command="echo"))


class Unmarked(Stock):
    """Overrides a command without repeating the `@quorate.command` decorator."""

    def add(self, item: str, count: int = 1) -> int:
        return super().add(item, 2 * count)


def test_command_may_be_overridden() -> None:
    assert apply_command(StateMachineStore(MachineDefinition(Unmarked)), Stock.add, "apples", 3) == 6


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (
            (Stock.count, "apples"),
            r"Stock has no command count \(its commands: add, everything, share, take\): decorate it",
        ),
        ((lambda stock: 1,), "Stock has no command <lambda>"),
        ((Stock.take, "apples"), r"Stock\.take: missing a required argument: 'count'"),
        ((Stock.take, "apples", 1, 2), r"Stock\.take: too many positional arguments"),
        ((Stock.take, "apples", "1"), r"Stock\.take: Expected `int`, got `str`"),
        ((Stock.take, object(), 1), r"Stock\.take: Expected `str`, got `object` - at `item`"),
        ((Stock.take, "\ud800", 1), r"Stock\.take: .*surrogates not allowed"),
    ],
)
def test_invalid_command_is_rejected_before_submission(call: tuple[Any, ...], message: str) -> None:
    with pytest.raises(InvalidCommand, match=message):
        apply_command(StateMachineStore(MachineDefinition(Stock)), *call)


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Point:
    x: int
    colour: Colour


class Shapes(quorate.StateMachine):
    """A state machine whose state and arguments use nested, serializable types."""

    points: dict[tuple[int, str], list[Point]]
    last: Point | None
    kinds: ClassVar[int] = 3

    def __init__(self) -> None:
        self.points = {}
        self.last = None

    @quorate.command
    def draw(self, at: tuple[int, str], point: Point, *, times: int = 1) -> None:
        self.points.setdefault(at, []).extend([point] * times)
        self.last = point


def test_arguments_and_state_keep_their_types() -> None:
    store = StateMachineStore(MachineDefinition(Shapes))
    apply_command(store, Shapes.draw, (1, "a"), Point(7, Colour.RED), times=2)
    other = restore_copy(store)
    assert other.machine.points == {(1, "a"): [Point(7, Colour.RED)] * 2}
    assert other.machine.last == Point(7, Colour.RED)


class Longer(quorate.StateMachine):
    """A later version of `Stock`, with an additional parameter and an additional attribute."""

    items: dict[str, int]
    changed_ms: int
    prices: dict[str, int]

    def __init__(self) -> None:
        self.items = {}
        self.changed_ms = 0
        self.prices = {"apples": 5}

    @quorate.command
    def add(self, item: str, count: int = 1, price: int = 9) -> None:
        self.prices[item] = price


def test_old_commands_and_snapshots_work_with_an_extended_class() -> None:
    old, new = StateMachineStore(MachineDefinition(Stock)), MachineDefinition(Longer)
    apply_command(old, Stock.add, "apples", 3)
    store = restore_copy(old, new)
    assert (store.machine.items, store.machine.prices) == ({"apples": 3}, {"apples": 5})
    store.apply([old.definition.command_codec.encode(Stock.add, ("pears",), {})], 0)
    assert store.machine.prices == {"apples": 5, "pears": 9}
    with pytest.raises(
        StateMachineFailed, match=r"a command in the log .* Longer has no command take; do the nodes run"
    ):
        store.apply([old.definition.command_codec.encode(Stock.take, ("pears", 1), {})], 0)
    with pytest.raises(StateMachineFailed, match=r"a snapshot is incompatible with Stock: .*unknown field `prices`"):
        restore_copy(store, MachineDefinition(Stock))


# --- snapshots -------------------------------------------------------------------------------


def test_snapshot_preserves_state_time_and_dict_order() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    for item in ("pears", "apples", "x" * 200_000):
        apply_command(store, Stock.add, item, at_ms=5_000)
    other = restore_copy(store)
    assert list(other.machine.items) == list(store.machine.items), "dict order is part of the state"
    assert (other.machine.now_ms, other.machine.changed_ms, other.applied_count) == (5_000, 5_000, 3)
    assert list(other.snapshot()) == list(store.snapshot())


def test_snapshot_captures_the_state_at_its_start() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    apply_command(store, Stock.add, "apples")
    chunks = store.snapshot()
    apply_command(store, Stock.add, "apples")
    loader = store.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    assert store.machine.items == {"apples": 1}


def test_truncated_snapshot_is_rejected_and_changes_nothing() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    apply_command(store, Stock.add, "x" * 100_000)
    before = list(store.snapshot())
    loader = store.restore()
    loader.feed(before[0])
    loader.feed(before[1])
    with pytest.raises(ValueError, match="bytes of state"):
        loader.finish()
    assert list(store.snapshot()) == before


class Own(quorate.StateMachine):
    """Implements `snapshot` and `restore`, so it needs no attribute declarations."""

    def __init__(self) -> None:
        self.seen = set[str]()

    @quorate.command
    def see(self, what: str) -> None:
        self.seen.add(what)

    def snapshot(self) -> bytes:
        return ",".join(sorted(self.seen)).encode()

    def restore(self, data: bytes) -> None:
        assert not self.seen, "restore() must be called on a new instance"
        if data == b"b":
            raise KeyError("b")
        self.seen = set(data.decode().split(",")) if data else set()


def test_class_may_implement_custom_snapshots() -> None:
    store = StateMachineStore(MachineDefinition(Own))
    apply_command(store, Own.see, "a")
    assert restore_copy(store).machine.seen == {"a"}
    store.machine.seen = {"b"}
    with pytest.raises(StateMachineFailed, match=r"Own\.restore\(\) raised KeyError: 'b'"):
        restore_copy(store)


def test_snapshot_fails_if_the_state_violates_its_declaration() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    store.machine.items["apples"] = object()  # type: ignore[assignment]
    with pytest.raises(
        StateMachineFailed, match=r"the state of Stock cannot be serialized: .*`object` - at `items\['apples'\]`"
    ):
        store.snapshot()
    store.machine.items = {}
    store.machine.more = 1  # type: ignore[attr-defined]
    with pytest.raises(StateMachineFailed, match=r"Stock\.more is not declared, .* add `more: <its type>`"):
        store.snapshot()


def test_snapshot_preserves_subclasses_and_shared_references() -> None:
    store = StateMachineStore(MachineDefinition(Bank))
    apply_command(store, Bank.enter, Company("ann", ("x", "y")), 9)
    machine = restore_copy(store).machine
    assert machine.accounts == store.machine.accounts and type(machine.accounts["ann"]) is Company
    assert machine.oldest[0] is machine.accounts["ann"], "the shared reference is preserved"
    assert machine.open["ann"] is True
    machine.visits["bob"] += 1
    assert machine.visits == {"ann": 1, "bob": 1}


def test_arguments_are_decoded_without_rerunning_their_constructors() -> None:
    account = Account("ann")
    definition = MachineDefinition(Bank)
    command = definition.command_codec.encode(Bank.enter, (account, 9), {})
    assert [StateMachineStore(definition).apply([command], 0) for _ in range(3)] == [[account.number]] * 3


def test_snapshot_is_verified_before_its_last_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    apply_command(store, Stock.add, "apples")
    chunks = iter(store.snapshot())
    next(chunks)
    monkeypatch.setattr("quorate.values.type_codecs.DictCodec.decode_items", lambda self, plain, container: {})
    with pytest.raises(
        StateMachineFailed, match="the state of Stock cannot be serialized: `items` would be decoded as"
    ):
        next(chunks)


def test_custom_snapshot_is_verified_too() -> None:
    store = StateMachineStore(MachineDefinition(Own))
    apply_command(store, Own.see, "b")
    with pytest.raises(StateMachineFailed, match=r"Own\.restore\(\) raised KeyError"):
        list(store.snapshot())


def test_snapshot_in_a_newer_format_is_rejected() -> None:
    store = StateMachineStore(MachineDefinition(Stock))
    apply_command(store, Stock.add, "apples")
    with pytest.raises(UnknownFormatError, match=r"snapshot of Stock has format 3, but Quorate .* reads format 2"):
        store.restore().feed(msgspec.msgpack.encode((1, 0, 10, 3)))
    assert store.machine.items == {"apples": 1}


class Spoiling(Stock):
    """Has a command that stores a value of the wrong type."""

    @quorate.command
    def put(self, item: str, count: str) -> str:
        self.items[item] = count  # type: ignore[assignment]
        return count


def test_only_the_command_that_invalidates_the_state_gets_an_error() -> None:
    store = StateMachineStore(MachineDefinition(Spoiling))
    result = apply_command(store, Spoiling.put, "apples", "three")
    assert isinstance(result, CommandFailure) and isinstance(result.error, quorate.InvalidState)
    assert "was applied, but" in str(result.error) and "`str` - at `items['apples']`" in str(result.error)
    assert apply_command(store, Spoiling.add, "pears") == 1
    with pytest.raises(StateMachineFailed):
        store.snapshot()
    store.machine.items["apples"] = 3
    assert apply_command(store, Spoiling.add, "pears") == 2
    assert restore_copy(store).machine.items == {"apples": 3, "pears": 2}
    assert isinstance(apply_command(store, Spoiling.put, "apples", "four"), CommandFailure)


# --- errors and queries --------------------------------------------------------------------------------


class Taken(quorate.CommandError):
    """An error whose argument, attribute and cause all refer to the machine's state."""

    def __init__(self, seats: list[int], more: str) -> None:
        super().__init__(seats)
        self.seats = seats


class Seats(quorate.StateMachine):
    """Raises errors that refer to its own state."""

    taken: list[int]

    def __init__(self) -> None:
        self.taken = [1]

    @quorate.command
    def take(self) -> None:
        try:
            raise ValueError(self.taken)
        except ValueError as error:
            raise Taken(self.taken, "more") from error

    def look(self) -> None:
        raise Taken(self.taken, "more")


def test_error_arguments_and_attributes_are_copies() -> None:
    store = StateMachineStore(MachineDefinition(Seats))
    error = apply_command(store, Seats.take).error
    with pytest.raises(Taken) as caught:
        run_query(store.machine, Seats.look)
    for raised in (error, caught.value):
        assert raised.args == ([1],) and raised.seats is raised.args[0]
        raised.seats.append(99)
    assert store.machine.taken == [1]
    assert error.__cause__ is error.__context__ is error.__traceback__ is None


@pytest.mark.parametrize(
    "query", [Stock.add, Unmarked.add, lambda stock, item: stock.add(item), lambda stock, item: stock.take(item, 0)]
)
def test_query_may_not_call_a_command(query: Callable[..., Any]) -> None:
    store = StateMachineStore(MachineDefinition(Unmarked))
    with pytest.raises(InvalidCommand, match=r"Stock|Unmarked\.\w+ is a command, so use submit\(\)"):
        run_query(store.machine, query, "apples")
    assert store.machine.items == {}
    assert apply_command(store, Stock.add, "apples") == 2, "commands still work after the rejected query"


# --- invalid classes -----------------------------------------------------------------------------------


class WithSet(quorate.StateMachine):
    seen: dict[str, list[set[str]]]


class WithAny(quorate.StateMachine):
    value: Any


class WithBareDict(quorate.StateMachine):
    value: dict  # type: ignore[type-arg]


class WithObject(quorate.StateMachine):
    queue: collections.deque[str]


class WithinStruct(quorate.StateMachine):
    class Inner(msgspec.Struct):
        names: frozenset[str]

    inner: Inner


class Shared(quorate.StateMachine):
    items: dict[str, int] = {}  # noqa: RUF012


class Undeclared(quorate.StateMachine):
    def __init__(self) -> None:
        self.hidden = 1


class Unset(quorate.StateMachine):
    value: int


class Unknown(quorate.StateMachine):
    value: Nowhere  # type: ignore[name-defined]  # noqa: F821


class OnlySnapshot(quorate.StateMachine):
    def snapshot(self) -> bytes:
        return b""


class TextSnapshot(quorate.StateMachine):
    def snapshot(self) -> str:
        return ""

    def restore(self, data: bytes) -> None:
        raise AssertionError("there is nothing to restore")


class NoTypes(quorate.StateMachine):
    @quorate.command
    def put(self, value) -> None:  # type: ignore[no-untyped-def]
        pass


class AnyNumber(quorate.StateMachine):
    @quorate.command
    def put(self, *values: int) -> None:
        pass


class SetArgument(quorate.StateMachine):
    @quorate.command
    def put(self, values: set[int]) -> None:
        pass


class NotDerived:
    pass


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        (WithSet, r"WithSet\.seen: a set's iteration order .* use dict\[\.\.\., None\]"),
        (WithAny, r"WithAny\.value: the type is not specific enough"),
        (WithBareDict, r"WithBareDict\.value: the type is not specific enough"),
        (WithObject, r"WithObject\.queue: deque cannot be serialized; use a dataclass"),
        (WithinStruct, r"WithinStruct\.inner: a set's iteration order"),
        (
            Shared,
            r"Shared\.items: a mutable value in the class body would be shared by all instances; set it in __init__",
        ),
        (Undeclared, r"Undeclared\.hidden is not declared, .* add `hidden: <its type>`"),
        (Unset, r"Unset declares an attribute that it has not set: .*'value'"),
        (Unknown, r"Unknown: an annotation uses a name that is not defined .*Nowhere"),
        (OnlySnapshot, r"OnlySnapshot has only one of snapshot\(\) and restore\(\)"),
        (TextSnapshot, r"TextSnapshot\.snapshot\(\) returned str, not bytes"),
        (NoTypes, r"NoTypes\.put: the parameter value has no type"),
        (AnyNumber, r"AnyNumber\.put: the variadic parameter \*values: .* is not supported"),
        (SetArgument, r"SetArgument\.put, parameter values: a set's iteration order"),
        (NotDerived, r"NotDerived is not a subclass of quorate\.StateMachine"),
    ],
)
def test_invalid_class_is_rejected_with_advice(machine: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        MachineDefinition(machine)


def test_async_command_is_rejected() -> None:
    async def later(self: Any) -> None:
        raise AssertionError("never run")

    with pytest.raises(TypeError, match=r"later cannot be a command: .* cannot be `async`"):
        quorate.command(later)
