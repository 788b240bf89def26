"""Tests that a client of another release never resets a field, and keeps working while it cannot lose a value."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
from quorate.objects.model.loader import UserCode
from quorate.objects.model.schema import misleading_changes
from tests.support.earlier_client import EarlierClient, EarlierClientError, earlier_client  # noqa: F401
from tests.support.objects.releases import load_source

pytestmark = pytest.mark.integration

FIELDS = "street: str = ''«|; floor: int = 0»"
RECORDS = {
    "Data": f"@dataclass(frozen=True)\nclass Data: {FIELDS}",
    "Model": f"class Model(pydantic.BaseModel): {FIELDS}",
    "Struct": f"class Struct(msgspec.Struct, tag=True, rename='upper'): {FIELDS}",
    "Array": f"class Array(msgspec.Struct, tag=True, array_like=True): {FIELDS}",
}
CUSTOMER = """
class RCustomer(quorate.Object):
    home: R = R()
    others: dict[str, list[Optional[R]]] = {}
    past: list[R] = []

    def move(self, home: R) -> None:
        self.past.append(self.home)
        self.home = home

    def replace(self, others: dict[str, list[Optional[R]]]) -> None: self.others = others
    def add(self, other: R) -> None: self.others.setdefault("all", []).append(other)
    def move_later(self, home: R) -> None: self.later(3600).call(RCustomer.move, self.key, home)
    def restore(self, copy: "RCustomer") -> None: self.home = copy.home

@quorate.transaction
async def move_R(t: quorate.Transaction, key: str, home: R) -> None:
    (await t.get(RCustomer, key)).home = home

@quorate.transaction
async def create_R(t: quorate.Transaction, key: str, home: R) -> None:
    await t.create(RCustomer, key, home=home)

RCustomer.RECORD, RCustomer.MOVE, RCustomer.CREATE = R, staticmethod(move_R), staticmethod(create_R)
"""
OTHERS = f"""
from typing import NotRequired
class Pair(NamedTuple): {FIELDS}
class Keys(TypedDict): street: str«|; floor: NotRequired[int]»
class Lenient(pydantic.BaseModel, extra="ignore"):
    cents: int = pydantic.Field(0«|, alias="netCents"»)

class Flat(quorate.Object):
    street: str = ""
    «|floor: int = 0»
    def set_pair(self, pair: Pair) -> None: self.street«|, self.floor» = pair«[0]|»
    def set_keys(self, keys: Keys) -> None: self.street«|, self.floor» = keys["street"]«|, keys.get("floor", 0)»
    def keys_of(self) -> Keys: return {{"street": self.street«|, "floor": self.floor»}}
    def restore(self, copy: "Flat") -> None: vars(self).update(vars(copy))
    def price(self, price: Lenient) -> int: return price.cents
    def echo(self, model: Model) -> list[Model]: return [model]

class Outer(pydantic.BaseModel): name: str = ""«|; inner: Model = Model()»

@quorate.activity
def notify(home: Data) -> None: pass

class Contact(quorate.Object):
    name: str = ""
    count: int = 2
    «|phone: str = ""»
    «|level: int = 0»
    homes: list[Data] = []
    drafts: dict[str, Data] = {{}}
    outer: Outer = Outer()
    def rename(self, name: str«|, phone: str = ""») -> None: self.name«|, self.phone» = name«|, phone»
    def take(self«|, count: int = 1») -> None: self.count -= «1|count»
    def move(self, home: Data) -> None: self.name«|, self.level» = home.street«|, home.floor»
    def set_homes(self, homes: list[Data]) -> None: self.homes = homes
    def mail(self, home: Data) -> None: self.later(3600).run(notify, home)
    def draft(self, home: Data) -> None: self.drafts[home.street] = home
    def publish(self, home: Data) -> None:
        del self.drafts[home.street]
        self.homes.append(home)
    def set_outer(self, outer: Outer) -> None: self.outer = outer
    def new_outer(self) -> Outer: return Outer()
    def stored_outer(self) -> dict[str, Any]: return self.outer.model_dump(exclude_unset=True)
    def fail(self) -> None: raise quorate.ObjectError("discards the cached instance")

@quorate.transaction
async def hand_over(t: quorate.Transaction, key: str, home: Data) -> None:
    (await t.get(Contact, key)).homes.clear()
    await t.create(Contact, f"{{key}}'s heir", homes=[home])

class Card(quorate.EventualObject):
    home: crdt.Register[Data]
    def move(self, home: Data) -> None: self.home.set(home)
"""
SOURCE = "\n".join([*RECORDS.values(), *(re.sub(r"R(?=Customer|\b)", name, CUSTOMER) for name in RECORDS), OTHERS])
SOURCE = re.sub(r"(move|create)_(\w+)", lambda match: match[0].lower(), SOURCE)
kinds = pytest.mark.parametrize("kind", [name.lower() for name in RECORDS])


def source_of(source: str, side: int) -> str:
    """Return the old (1) or the new (2) side of a source, whose releases differ in each «old|new»."""
    return re.sub(r"«([^|]*)\|([^»]*)»", rf"\{side}", source)


def release(side: int, source: str = SOURCE) -> UserCode:
    return load_source(source_of(source, side))


def serve(code: UserCode, directory: Path | None = None) -> quorate.Server:
    served = [*(each.cls for each in code.object_types.values()), *(each.run for each in code.transactions.values())]
    return quorate.Server(directory, objects=[*served, *(each.run for each in code.activities.values())])


def class_of(code: UserCode, name: str) -> Any:
    return code.object_types[name].cls


@pytest.fixture(scope="module")
def new() -> UserCode:
    return release(2)


@pytest.fixture
def old() -> UserCode:
    """The classes of a process that has not received anything yet."""
    return release(1)


@pytest.fixture(scope="module")
def server(new: UserCode, tmp_path_factory: pytest.TempPathFactory) -> Iterator[quorate.Server]:
    directory = tmp_path_factory.mktemp("data")
    with serve(release(1), directory):
        pass
    with serve(new, directory) as server:
        yield server


@pytest.fixture
def client(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects) as client:
        yield client


@kinds
def test_old_client_cannot_overwrite_a_value(client: quorate.Objects, old: UserCode, new: UserCode, kind: str) -> None:
    before, after = class_of(old, f"{kind}_customer"), class_of(new, f"{kind}_customer")
    stored, sent = after.RECORD(street="Elm", floor=7), before.RECORD(street="Oak")
    client.call(after.move, "ann", stored)
    client.call(after.add, "ann", stored)
    requests: list[Callable[[], object]] = [
        lambda: client.call(before.move, "ann", sent),
        lambda: client.call(before.replace, "ann", {"all": [None, sent]}),
        lambda: client.call(before.move_later, "ann", sent),
        lambda: client.call(before.restore, "ann", before(home=sent)),
        lambda: client.run(before.MOVE, "ann", sent),
    ]
    for request in requests:
        with pytest.raises(quorate.VersionRefused, match=r"omit \w+\.floor"):
            request()
    client.call(before.add, "ann", sent)
    customer = client.get(after, "ann")
    assert (customer.home, customer.others) == (stored, {"all": [stored, after.RECORD(street="Oak")]})
    client.call(after.move, "ann", after.RECORD(street="Ash"))
    assert client.get(after, "ann").home.floor == 0


@kinds
def test_old_client_works_until_it_drops_a_value(
    client: quorate.Objects, old: UserCode, new: UserCode, kind: str
) -> None:
    before, after = class_of(old, f"{kind}_customer"), class_of(new, f"{kind}_customer")
    client.call(after.move, "bob", after.RECORD(street="Elm"))
    client.run(before.CREATE, "bob's copy", client.get(before, "bob").home)
    client.call(before.move, "bob", before.RECORD(street="Oak"))
    assert [client.get(after, key).home.street for key in ("bob", "bob's copy")] == ["Oak", "Elm"]

    client.call(after.move, "bob", after.RECORD(street="Elm", floor=7))
    with client.watch(before, "bob") as watch, pytest.raises(quorate.VersionRefused, match="floor"):
        client.run(before.CREATE, "bob's second copy", next(watch).home)
    assert client.get(after, "bob's second copy").revision == 0


def test_plain_fields_keep_their_values(client: quorate.Objects, old: UserCode, new: UserCode) -> None:
    before, after = class_of(old, "flat"), class_of(new, "flat")
    client.call(before.set_pair, "ann", ["Elm"])
    client.call(after.set_pair, "ann", ["Elm", 7])
    requests: list[Callable[[], object]] = [
        lambda: client.call(before.set_pair, "ann", ["Oak"]),
        lambda: client.call(before.set_keys, "ann", {"street": "Oak"}),
        lambda: client.call(before.set_keys, "bob", client.call(before.keys_of, "ann")),
        lambda: client.call(before.restore, "bob", client.get(before, "ann")),
    ]
    for request in requests:
        with pytest.raises(quorate.VersionRefused, match="floor"):
            request()
    client.call(after.set_keys, "ann", {"street": "Oak"})
    assert client.get(after, "ann").floor == 0


def test_added_parameter_keeps_its_stored_value(client: quorate.Objects, old: UserCode, new: UserCode) -> None:
    before, after = class_of(old, "contact"), class_of(new, "contact")
    client.call(before.rename, "ann", "Ann")
    client.call(after.rename, "ann", "Ann", "555")
    with pytest.raises(quorate.VersionRefused, match="phone"):
        client.call(before.rename, "ann", "Anne")
    client.call(before.take, "ann")
    assert (client.get(after, "ann").phone, client.get(after, "ann").count) == ("555", 1)
    client.call(after.rename, "ann", "Anne")
    assert client.get(after, "ann").phone == ""


def test_field_with_another_name_keeps_its_value(client: quorate.Objects, old: UserCode, new: UserCode) -> None:
    before, after = class_of(old, "contact"), class_of(new, "contact")
    client.call(before.move, "bob", {"street": "Elm"})
    client.call(after.move, "bob", {"street": "Elm", "floor": 7})
    with pytest.raises(quorate.VersionRefused, match="floor"):
        client.call(before.move, "bob", {"street": "Oak"})
    assert client.get(after, "bob").level == 7


def test_whole_record_can_be_removed_but_not_replaced(client: quorate.Objects, old: UserCode, new: UserCode) -> None:
    before, after = class_of(old, "contact"), class_of(new, "contact")
    client.call(after.set_homes, "cat", [{"street": "Elm", "floor": 7}, {"street": "Oak"}])
    client.call(after.draft, "cat", {"street": "Ash", "floor": 7})
    requests: list[Callable[[], object]] = [
        lambda: client.call(before.set_homes, "cat", [{"street": "Elm"}]),
        lambda: client.call(before.publish, "cat", {"street": "Ash"}),
        lambda: client.run(old.transactions["hand_over"].run, "cat", {"street": "Elm"}),
    ]
    for request in requests:
        with pytest.raises(quorate.VersionRefused, match="floor"):
            request()
    client.call(before.mail, "cat", {"street": "Oak"})
    client.call(before.set_homes, "cat", [{"street": "Oak"}])
    assert [home.street for home in client.get(after, "cat").homes] == ["Oak"]


def test_added_model_with_unset_fields_is_not_in_use(client: quorate.Objects, old: UserCode) -> None:
    before = class_of(old, "contact")
    outer = client.call(before.new_outer, "dan")
    outer.name = "changed"
    client.call(before.set_outer, "dan", outer)
    assert client.get(before, "dan").outer.name == "changed"


def test_unset_fields_of_a_state_do_not_depend_on_the_cache(client: quorate.Objects, new: UserCode) -> None:
    contact = class_of(new, "contact")
    client.call(contact.set_outer, "eve", {"inner": {"floor": 7}})
    cached = client.call(contact.stored_outer, "eve")
    with pytest.raises(quorate.ObjectError):
        client.call(contact.fail, "eve")
    assert cached == client.call(contact.stored_outer, "eve") == {"name": "", "inner": {"street": "", "floor": 7}}


def test_eventual_object_keeps_its_value(client: quorate.Objects, old: UserCode, new: UserCode) -> None:
    card = class_of(new, "card")
    client.call(card.move, "ann", {"street": "Elm", "floor": 7})
    with pytest.raises(quorate.VersionRefused, match="floor"):
        client.call(class_of(old, "card").move, "ann", {"street": "Oak"})
    assert client.get(card, "ann").home.value.floor == 7


def test_batched_calls_are_refused_one_by_one(server: quorate.Server, old: UserCode, new: UserCode) -> None:
    before, after = class_of(old, "data_customer"), class_of(new, "data_customer")

    async def move_all() -> list[Any]:
        async with quorate.AsyncObjects(server.objects) as client:
            await asyncio.gather(*[client.call(after.move, f"batch-{n}", {"floor": n % 2}) for n in range(6)])
            calls = [client.call(before.move, f"batch-{n}", {"street": "Oak"}) for n in range(6)]
            return await asyncio.gather(*calls, return_exceptions=True)

    assert [*map(type, asyncio.run(move_all()))] == [type(None), quorate.VersionRefused] * 3


def test_earlier_library_cannot_overwrite_a_value(
    server: quorate.Server,
    client: quorate.Objects,
    new: UserCode,
    earlier_client: Callable[[str], EarlierClient],  # noqa: F811
) -> None:
    """That library does not describe its records, so the nodes treat it like any HTTP client."""
    after, earlier = class_of(new, "model_customer"), earlier_client(server.address)
    imports = "import msgspec, pydantic; from dataclasses import *; from typing import *; from quorate import crdt\n"
    earlier.run(f"{imports}{source_of(SOURCE, 1)}\nshop = quorate.Objects({server.objects!r})")
    move = "shop.call(ModelCustomer.move, 'eve', shop.get(ModelCustomer, 'eve').home)"
    earlier.run(move)
    client.call(after.move, "eve", {"floor": 7})
    with pytest.raises(EarlierClientError, match=r"VersionRefused.*floor"):
        earlier.run(move)
    with pytest.raises(EarlierClientError, match=r"VersionRefused.*`cents` would be lost"):
        earlier.run("shop.call(Flat.price, 'eve', Lenient(cents=900))")
    assert client.get(after, "eve").home.floor == 7


@pytest.mark.parametrize(("client_side", "node_side"), [(1, 2), (2, 1)])
def test_other_alias_is_an_error_without_a_history(client_side: int, node_side: int) -> None:
    source = """
class Price(pydantic.BaseModel, extra="ignore", validate_by_name=True«|, alias_generator=str.upper»):
    cents: int = 0
    unit: str = pydantic.Field("", alias="«unit|per»")
class Product(quorate.Object):
    prices: list[Optional[Price]] = []
    def add(self, price: Price) -> None: self.prices.append(price)
    def copy(self) -> "Product": return self
Product.PRICE = Price
"""
    product, node = class_of(release(client_side, source), "product"), release(node_side, source)
    with serve(node) as server, quorate.Objects(server.objects) as client:
        client.call(class_of(node, "product").add, "tea", {"cents": 900, "other": 1})
        for read in (
            lambda: client.get(product, "tea"),
            lambda: client.page(product),
            lambda: client.call(product.copy, "tea"),
        ):
            with pytest.raises(quorate.VersionMismatch, match="another name or alias"):
                read()
        if client_side == 2:  # The other direction sends the field's name, which this model accepts.
            with pytest.raises(quorate.VersionRefused, match="`CENTS` would be lost"):
                client.call(product.add, "tea", product.PRICE(cents=5))


@pytest.mark.parametrize(
    ("fields", "options", "refusal"),
    [
        ("a: int = pydantic.Field(0«|, alias='b'»)", "", "alias of R.a has changed from `a` to `b`"),
        ("a: int = pydantic.Field(0«, alias='b'|»)", "", "alias of R.a has changed from `b` to `a`"),
        ("a: int = pydantic.Field(alias='«x|y»'); b: int = pydantic.Field(alias='«y|x»')", "", "taken the alias"),
        ("a: int = pydantic.Field(0«|, alias='b'»)", "«|, version=2»", ""),
        ("a: int = pydantic.Field(0«|, alias='b'»)", ", allow_read=False", ""),
        ("a: int = pydantic.Field(«|alias='b'»)", "", ""),
    ],
)
def test_release_is_refused_if_an_alias_would_mislead_clients(fields: str, options: str, refusal: str) -> None:
    source = f"class R(pydantic.BaseModel): {fields}\nclass Box(quorate.Object{options}): x: list[R] = []"
    problems = "".join(misleading_changes([release(1, source).schema], release(2, source).schema))
    assert refusal in problems and bool(refusal) == bool(problems)


def test_result_keeps_its_unset_fields(client: quorate.Objects, new: UserCode) -> None:
    [model] = client.call(class_of(new, "flat").echo, "ann", {"floor": 0})
    assert model.model_dump(exclude_unset=True) == {"floor": 0}
