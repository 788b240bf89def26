"""Tests for pydantic models as the arguments, results and state of objects."""

from __future__ import annotations

import enum
import json
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from math import inf, nan
from typing import Annotated, Any, Generic, Literal, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, ConfigDict, Field, HttpUrl, SecretStr

import quorate
from quorate import crdt
from quorate.client.shared.values import encode_value, from_json_value
from quorate.objects.model.deferred_calls import encode_arguments
from quorate.objects.model.loader import UserCode
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.objects.model.schema import incompatible_changes
from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.tasks.task_manager import OPERATOR_ACCESS, TaskQuery
from quorate.values.type_codecs import SerializationError
from tests.support.deadlines import scaled
from tests.support.objects.typed_fields import echo, receiver
from tests.support.objects_cluster import ObjectsCluster

T = TypeVar("T")


class Line(BaseModel):
    item: str
    count: int = Field(default=1, gt=0)


class Order(BaseModel):
    lines: list[Line] = []
    due: AwareDatetime | None = None


class Login(BaseModel):
    user_name: str = Field(alias="userName")
    password: SecretStr


class Color(enum.Enum):
    RED = "red"


class Mixed(BaseModel):
    model_config = ConfigDict(use_enum_values=True)

    price: Decimal
    color: Color
    site: HttpUrl
    data: bytes = b""


class Box(BaseModel, Generic[T]):
    content: T


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Doubled(BaseModel):
    n: Annotated[int, AfterValidator(lambda n: 2 * n)]


@dataclass
class Parcel:
    line: Line
    label: bytes = b""


LOGIN = Login.model_validate({"userName": "ann", "password": "hunter2"})
VALUES = [
    (Order, Order.model_validate({"lines": [{"item": "tea"}], "due": "2030-01-01T10:00:00+02:00"})),
    (Login, LOGIN),
    (Mixed, Mixed.model_validate({"price": "1.50", "color": "red", "site": "https://a.example/", "data": "ab"})),
    (Box[Line], Box[Line](content=Line(item="tea"))),
    (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
    (dict[str, list[Line | None]], {"a": [Line(item="tea"), None]}),
    (list[Cat | Dog], [Dog(kind="dog"), Cat(kind="cat")]),
    (Cat | Dog, Dog()),
    (Annotated[Cat | Dog, Field(discriminator="kind")], Dog()),
    (Parcel, Parcel(Line(item="tea"), b"\xff")),
    (SecretStr, SecretStr("hunter2")),
    (AwareDatetime, datetime(2030, 1, 1, tzinfo=UTC)),
]


def holder(hint: Any, version: int = 1, **namespace: Any) -> Any:
    return type(
        "Holder",
        (quorate.Object,),
        {"__annotations__": {"value": hint}, **namespace},
        version=version,
        allow_read=False,
    )


def send(hint: Any, value: Any) -> Any:
    function = receiver(hint)
    return function.decode_arguments(encode_arguments(function.run, (value,), {}))[0][0]


def receive(hint: Any, value: Any) -> Any:
    function = echo(hint)
    return result_decoder(function.return_type).decode(function.encode_result(value))


def incompatibility(old: Any, new: Any) -> str:
    before, after = (UserCode([holder(hint)]).schema for hint in (old, new))
    return "".join(change.message for change in incompatible_changes([before], after))


def reload(old: Any, new: Any, value: Any) -> Any:
    return object_type_of(new).decode_state("k", 1, object_type_of(old).encode_state(old(value=value))).value


@pytest.mark.parametrize(("hint", "value"), VALUES)
def test_state_and_arguments_keep_every_field(hint: Any, value: Any) -> None:
    cls = holder(hint)
    UserCode([cls])
    assert reload(cls, cls, value) == value
    assert reload(cls, holder(hint, version=2), value) == value
    assert send(hint, value) == value


@pytest.mark.parametrize(("hint", "value"), [pair for pair in VALUES if pair[0] not in (Login, SecretStr)])
def test_client_decodes_results(hint: Any, value: Any) -> None:
    assert receive(hint, value) == value


@pytest.mark.parametrize(("hint", "value"), [(list[Login], [LOGIN]), *VALUES[:7]])
def test_keys_and_jobs_keep_every_field(hint: Any, value: Any) -> None:
    assert from_json_value(json.loads(encode_value(value)), hint) == value


def test_whole_float_is_accepted_as_an_integer() -> None:
    [value], _ = echo(tuple[int, Decimal]).decode_arguments(b'{"value": [3.0, 0.10000000000000000001]}')
    assert value == (3, Decimal("0.10000000000000000001"))
    with pytest.raises(msgspec.ValidationError):
        echo(list[int]).decode_arguments(b'{"value": [3.0, 3.05]}')


@pytest.mark.parametrize("option", [Field(exclude=True), Field(serialization_alias="b"), pydantic.PlainSerializer(abs)])
def test_key_or_job_that_would_lose_a_value_is_refused(option: Any) -> None:
    model = pydantic.create_model("Lossy", a=(Annotated[int, option], 0))
    with pytest.raises(ValueError, match="would give a different value"):
        encode_value(model(a=-1))


def test_validator_may_not_change_a_secret_twice() -> None:
    hashed = AfterValidator(lambda secret: SecretStr(secret.get_secret_value() + "#"))
    model = pydantic.create_model("Account", password=Annotated[SecretStr, hashed])
    with pytest.raises(quorate.InvalidCommand, match="changes a field"):
        send(model, model(password="a"))


def test_validator_that_transforms_never_runs_twice() -> None:
    value, cls = Doubled(n=1), holder(Doubled)
    assert reload(cls, cls, value).n == receive(Doubled, value).n == receive(Doubled | None, value).n == 2
    with pytest.raises(quorate.InvalidCommand, match="changes a field"):
        send(Doubled, value)


def test_argument_keeps_its_unset_fields() -> None:
    order = Order()
    assert send(Order, order).model_fields_set == set()
    order.lines.append(Line(item="tea"))
    assert send(Order, order) == order


class Patch(BaseModel):
    pet: Cat | Dog
    name: str = ""


class Gift(Line):
    wrapping: str = ""


def test_argument_with_a_default_tag_keeps_its_unset_fields() -> None:
    assert send(Patch, Patch(pet=Dog())).model_fields_set == {"pet"}


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Line, Gift(item="tea", wrapping="red")), (Parcel, Parcel(Gift(item="a")))],
)
def test_argument_that_would_change_its_class_is_refused(hint: Any, value: Any) -> None:
    with pytest.raises(quorate.InvalidCommand, match="would arrive as"):
        send(hint, value)


class Deposit(BaseModel):
    amount: int
    tags: list[str] = []


class Withdrawal(Deposit):
    pass


def test_union_member_is_identified_by_all_of_its_fields() -> None:
    hint, values = list[Gift | Line], [Line(item="tea"), Gift(item="tea")]
    assert from_json_value(json.loads(encode_value(values)), hint) == values
    assert from_json_value([{"item": "tea"}], hint) == [Gift(item="tea")]  # another program omitted the defaults


def test_union_member_is_identified_by_the_json_types_of_its_fields() -> None:
    class Price(BaseModel):
        amount: float
        tags: list[str] = []

    class Quote(BaseModel):
        amount: str
        tags: list[str] = []

    values = [Deposit(amount=1), Price(amount=1), Quote(amount="1")]
    assert from_json_value(json.loads(encode_value(values)), list[Price | Deposit | Quote]) == values


def test_union_members_with_the_same_json_are_refused() -> None:
    value, message = Withdrawal(amount=1), "could be Deposit or Withdrawal"
    for job in json.loads(encode_value(value)), {"amount": "1", "tags": []}:
        with pytest.raises(ValueError, match=message):
            from_json_value(job, Deposit | Withdrawal)


@pytest.mark.parametrize("form", ["null", "constants"])
@pytest.mark.parametrize("field", [float | None, Any, dict[str, Any]])
def test_infinity_in_a_model_is_never_sent_as_null_or_as_invalid_json(form: str, field: Any) -> None:
    model = pydantic.create_model("Limit", value=(field, ...), __cls_kwargs__={"ser_json_inf_nan": form})
    value = model(value={"a": inf} if field == dict[str, Any] else inf)
    with pytest.raises(TypeError, match="infinity or NaN"):
        echo(Any).encode_result(value)
    with pytest.raises(quorate.InvalidCommand, match="infinity or NaN"):
        send(model, value)
    with pytest.raises(ValueError, match=r"JSON|different value"):
        encode_value(value)


@pytest.mark.parametrize("number", [inf, -inf, nan])
def test_infinity_in_a_result_is_refused(number: float) -> None:
    model = pydantic.create_model("Limit", values=(list[float | None], ...))
    assert receive(model, model(values=[1.5, None])).values == [1.5, None]
    with pytest.raises(TypeError, match="infinity or NaN"):
        receive(list[model], [model(values=[number])])  # type: ignore[valid-type]


def test_result_may_contain_a_set_of_models() -> None:
    item: Any = pydantic.create_model("Item", note=(str | None, None), __cls_kwargs__={"frozen": True})
    model = pydantic.create_model("Items", items=(set[item], ...))
    assert receive(model, model(items={item()})).items == {item()}


def test_field_added_to_a_pydantic_dataclass_gets_its_default() -> None:
    def item(**fields: Any) -> Any:
        namespace = {"__annotations__": dict.fromkeys([*fields, "size"], int), **fields, "size": 1}
        return pydantic.dataclasses.dataclass(type("Item", (), namespace))

    old = item()
    assert reload(holder(old), holder(item(count=Field(3, gt=0))), old()).count == 3
    assert incompatibility(old, item(count=Field(gt=0)))


@pytest.mark.parametrize(
    ("hint", "value", "path"),
    [
        (list[Order], [{"lines": [{"item": "tea", "count": 0}]}], "$.value[0].lines[0].count"),
        (Parcel, {"line": {"item": "tea", "count": 0}}, "$.value.line.count"),
        (Annotated[int, Field(gt=0)], 0, "$.value"),
        (list[pydantic.PositiveInt] | None, [1, 0], "$.value[1]"),
    ],
)
def test_invalid_argument_is_reported_with_its_path(hint: Any, value: Any, path: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        echo(hint).decode_arguments(json.dumps({"value": value}).encode())
    assert str(caught.value) == f"Input should be greater than 0 - at `{path}`"


def test_values_of_the_wrong_type_are_refused() -> None:
    line, cls = Line(item="tea"), holder(Line)
    line.count = "many"  # type: ignore[assignment]
    with pytest.raises(SerializationError, match=r"value\.count"):
        reload(cls, cls, line)
    with pytest.raises(TypeError, match="declared return type"):
        echo(Line).encode_result(Order())


class Private(BaseModel):
    _cache: int = 0


class Open(BaseModel, extra="allow"):
    pass


@dataclass
class Unchecked:
    count: pydantic.PositiveInt


def test_definitions_that_would_lose_data_or_checks_are_refused() -> None:
    for hint, message in [(Private, "private attribute"), (Open, "undeclared fields"), (Box[object], "not specific")]:
        with pytest.raises(TypeError, match=message):
            object_type_of(holder(hint))
    with pytest.raises(TypeError, match="make that class a BaseModel"):
        echo(Unchecked)
    with pytest.raises(TypeError, match="Line"):
        object_type_of(type("Cart", (quorate.EventualObject,), {"__annotations__": {"line": crdt.Register[Line]}}))


def test_stricter_validator_leaves_stored_state_readable() -> None:
    old = pydantic.create_model("Item", count=(int, ...))
    new = pydantic.create_model("Item", count=(int, Field(gt=0, alias="n")), tags=(list[str], []))
    assert vars(reload(holder(old), holder(new), old(count=-1))) == {"count": -1, "tags": []}
    assert not incompatibility(old, new)


def test_changed_model_field_needs_an_upgrade() -> None:
    old, new = pydantic.create_model("Item", count=(int, ...)), pydantic.create_model("Item", total=(int, ...))
    assert "Item.count: int was removed" in incompatibility(old, new)

    def upgrade(cls: type, state: dict[str, Any], version: int) -> None:
        state["value"][0]["total"] = state["value"][0].pop("count")
        state["value"][1] = state["value"][0]

    shared = old(count=3)
    upgraded = reload(holder(list[old]), holder(list[new], 2, __upgrade__=classmethod(upgrade)), [shared, shared])  # type: ignore[valid-type]
    assert upgraded == [new(total=3)] * 2


def test_digest_does_not_depend_on_the_address_of_a_validator() -> None:
    classes = [holder(list[Annotated[str, AfterValidator(lambda text: text)]]) for _ in range(2)]
    assert len({UserCode([cls]).catalogue.digest for cls in classes}) == 1


class Basket(quorate.Object):
    order: Order = Order()

    def add(self, line: Line) -> Order:
        self.order.lines.append(line)
        return self.order


@quorate.transaction
async def repeat(t: quorate.Transaction, line: Line) -> None:
    (await t.get(Basket, "ann")).order.lines[0].count += 1
    t.later().call(Basket.add, "ann", line)


@pytest.mark.integration
def test_cluster_commits_models_that_methods_transactions_and_tasks_change() -> None:
    cluster, ann = ObjectsCluster(served=(Basket, repeat)), ObjectName("basket", "ann")
    frontend = cluster.frontend(0)
    problem = cluster.run(0, frontend.call(ann, "add", b'{"line": {"item": "tea", "count": 0}}')).problem
    assert problem is not None and problem.code == "invalid" and "$.line.count" in problem.message
    assert cluster.run(0, frontend.call(ann, "add", b'{"line": {"item": "tea"}}')).problem is None
    assert cluster.run(0, frontend.run("repeat", b'{"line": {"item": "jam"}}')).problem is None
    cluster.sleep(2)
    basket = object_type_of(Basket).from_json("ann", cluster.run(0, frontend.read(ann)).value)
    assert basket.order == Order(lines=[Line(item="tea", count=2), Line(item="jam")])


class Vault(quorate.Object):
    def rotate(self) -> None:
        self.later(3600).call(Vault._log_in, self.key, LOGIN)
        self.later(3600).call(Basket.add, self.key, Line(item="tea"))

    def _log_in(self, login: Login) -> None: ...


def test_task_list_omits_arguments_with_secrets() -> None:
    cluster, vault = ObjectsCluster(served=(Basket, Vault)), ObjectName("vault", "a")
    frontend = cluster.frontend(0)
    assert cluster.run(0, frontend.call(vault, "rotate", b"{}")).problem is None
    page = cluster.run(0, frontend.task_manager.list(TaskQuery(), OPERATOR_ACCESS, 5))
    assert [task.body for task in page.tasks] == [None, {"line": {"item": "tea"}}]


@pytest.mark.integration
def test_queue_and_configuration_keep_every_field() -> None:
    with quorate.Server() as server, quorate.Client(server.address) as client:
        queue, config = client.queue("logins", attempts=2), client.config("shop")
        queue.put(LOGIN)
        with pytest.raises(KeyError), queue.get(timeout=scaled(5)):
            raise KeyError
        with queue.get(timeout=scaled(5)) as job:
            assert job.json(Login) == LOGIN
        config.update(login=LOGIN)
        assert Login.model_validate(client.config("shop")["login"]) == LOGIN


@pytest.mark.integration
def test_pydantic_is_not_imported_unless_user_code_imports_it() -> None:
    code = (
        "import sys, quorate, quorate.client.objects.client; from quorate.objects.model.loader import UserCode\n"
        "class Cell(quorate.Object):\n  n: list[int] = []\n  def add(self, n: int | str) -> int: ...\n"
        "UserCode([Cell]); assert not [name for name in sys.modules if 'pydantic' in name.partition('.')[0]]"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


class Folder(BaseModel):
    children: list[Folder | Cat]
    kind: Literal["folder"] = "folder"


def test_union_may_be_recursive() -> None:
    tree = Folder(children=[Folder(children=[Cat()])])
    assert receive(Folder | Cat, tree) == send(Folder | Cat, tree) == tree
