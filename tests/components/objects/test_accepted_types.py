"""Tests that loading the code refuses the types outside the closed set, and that secrets stay where they belong."""

from typing import Any

import pytest
from pydantic import BaseModel, Field, FutureDatetime, SecretBytes, SecretStr

import quorate
from quorate.objects.model.loader import UserCode
from quorate.values.type_codecs import SerializationError
from tests.support.objects.http_api import operator_tasks
from tests.support.objects.releases import load_source
from tests.support.objects.typed_fields import echo, holder, receiver

IMPORTS = """
import collections, functools, pathlib
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from pydantic import AliasChoices, AliasPath, BaseModel, Field
@dataclass
class Plain: a: int
class Cat(BaseModel): kind: Literal["cat", "pet"]
class Dog(BaseModel): kind: Literal["dog", "pet"]
"""
PLACES = {
    "state": "class Box(quorate.Object): value: list[T] = []",
    "private state": "class Box(quorate.Object, allow_read=False): value: list[T] = []",
    "result": "class Box(quorate.Object):\n  def get(self) -> list[T]: ...",
    "argument": "class Box(quorate.Object):\n  def put(self, value: list[T]) -> None: ...",
    "activity": "@quorate.activity\ndef send(value: list[T]) -> None: ...\nclass Box(quorate.Object): ...",
}
ARGUMENTS = ("argument", "activity")


def model(body: str, options: str = "") -> str:
    return f"class Inner(BaseModel, {options}): {body}\nclass T(BaseModel): inner: dict[str, Inner | None]"


REFUSED: list[tuple[str, str, tuple[str, ...]]] = [
    (model("a: int; f = pydantic.field_serializer('a')(lambda self, a: 0)"), r"Inner\.a: a custom serializer", ()),
    (model("a: int; f = pydantic.model_serializer(lambda self: 0)"), "Inner: a custom serializer", ()),
    (model("a: Annotated[int, pydantic.PlainSerializer(str)]"), "custom serializer", ()),
    (model("a: Decimal", "json_encoders={Decimal: float}"), "custom serializer", ()),
    (model("a: pydantic.Json[int]"), "custom serializer", ()),
    (model("a: pydantic.Base64Bytes"), "val_json_bytes", ()),
    ("T = Annotated[int, pydantic.PlainSerializer(str)]", "custom serializer", ()),
    (model("a: int = Field(exclude=True)"), r"Inner\.a: an excluded field", ()),
    (model("a: int = Field(exclude_if=bool)"), "excluded field", ()),
    ("@dataclass\nclass T: a: int = Field(exclude=True)", "excluded field", ()),
    ("T = Annotated[int, Field(exclude=True)]", "excluded field", ()),
    (model("a: int = Field(serialization_alias='b')"), "different aliases", ()),
    (model("a: int = Field(validation_alias=AliasPath('b', 0))"), "different aliases", ()),
    (model("a: int = Field(validation_alias=AliasChoices('a', 'b'))"), "different aliases", ()),
    (model("a: Plain", "alias_generator=str.upper"), r"Plain\.a has an alias", ()),
    (model("a: bytes", "ser_json_bytes='hex'"), "val_json_bytes", ()),
    (model("a: date", "ser_json_temporal='seconds'"), "ser_json_temporal", ()),
    (model("_a: int = 0"), "private attribute", ()),
    (model("model_post_init = lambda self, context: None"), "model_post_init", ()),
    (model("__init__ = lambda self: None"), "model validator", ()),
    (model("a: pathlib.Path"), "Path is not a supported type", ()),
    (model("a: collections.deque[int]"), "deque is not a supported type", ()),
    (model("a: pydantic.Secret[int]"), "use SecretStr", ()),
    (model("a: set[pydantic.SecretStr]"), "use a list", ()),
    (model("a: Decimal | str"), "cannot tell Decimal from str", ()),
    (model("a: date | datetime"), "cannot tell", ()),
    (model("a: list[int] | set[int]"), "cannot tell", ()),
    ("T = Cat | Dog", "different Literal field", ()),
    ("T = Cat | Plain", "different Literal field", ()),
    (model("a: int", "extra='allow'"), "undeclared fields", ARGUMENTS),
    ("class T(msgspec.Struct): __post_init__ = lambda self: None", "make the Struct a dataclass", ARGUMENTS),
    ("T = Annotated[int, pydantic.BeforeValidator(int)]", "would be ignored", ARGUMENTS),
    (model("cls: int"), "rename it", ()),
    (model("a: dict"), r"Inner\.a: .* give item types", (*ARGUMENTS, "result")),
    (model("a: set[str] = []"), r"default of Inner\.a", (*ARGUMENTS, "result")),
    (model("a: pydantic.SecretStr"), "allow_read=False", (*ARGUMENTS, "private state")),
    (model("a: pydantic.FutureDate"), "may have passed", tuple(PLACES.keys() - {"activity"})),
    (
        model("a = pydantic.computed_field(functools.cached_property(lambda self: 1), return_type=int)"),
        "could become stale",
        (*ARGUMENTS, "result"),
    ),
]


@pytest.mark.filterwarnings("ignore:`json_encoders`")
@pytest.mark.parametrize(("definition", "reason", "accepted"), REFUSED, ids=[reason for _, reason, _ in REFUSED])
def test_declaration_is_refused_when_the_code_loads(definition: str, reason: str, accepted: tuple[str, ...]) -> None:
    for place, use in PLACES.items():
        source = f"{IMPORTS}{definition}\n{use}"
        if place in accepted:
            load_source(source)
        else:
            with pytest.raises(TypeError, match=rf"(Box|send).*{reason}.*object-values"):
                load_source(source)


class User(BaseModel):
    name: str


class Login(User):
    password: SecretStr
    seed: SecretBytes


class Scored(User):
    risk: str = Field(exclude=True)


LOGIN = Login(name="ann", password=SecretStr("hunter2"), seed=SecretBytes(b"hunter2"))
SCORED = Scored(name="ann", risk="hunter2")


@pytest.mark.parametrize("value", [LOGIN, SCORED])
def test_undeclared_class_is_refused_when_it_is_used(value: User) -> None:
    object_type = holder(User)
    with pytest.raises(SerializationError, match="allow_read=False"):
        object_type.encode_state(object_type.cls(value=value))
    with pytest.raises(TypeError, match=r"mask|excluded"):
        echo(Any).encode_result([value])
    with pytest.raises(TypeError, match=r"mask|excluded"):
        object_type.cls(value=value).later().post("https://example.com", [value])


def test_mask_of_a_secret_is_refused() -> None:
    with pytest.raises(ValueError, match="masked"):
        receiver(Login).decode_arguments(b'{"value":%b}' % LOGIN.model_dump_json().encode())


@quorate.activity
def verify(login: Login) -> Login:
    return login


class Vault(quorate.Object, allow_read=False):
    login: Login | None = None

    def sign_up(self, login: Login) -> None:
        self.later(60).call(Vault._verify, self.key, login)

    def _verify(self, login: Login) -> None:
        self.later().run(verify, login).then(Vault._store)

    def _store(self, login: Login) -> None:
        self.login = login

    def view(self) -> bool:
        return self.login == LOGIN

    def reveal(self) -> Any:
        return self

    def reject(self) -> None:
        raise quorate.ObjectError(self.login, SCORED)

    def score_later(self) -> None:
        self.later().call(Vault._score, self.key, SCORED)

    def _score(self, user: Scored) -> None: ...

    def hold(self, until: FutureDatetime) -> None:
        self.later().call(Vault.hold, self.key, until)


def test_object_with_secrets_cannot_be_a_result() -> None:
    @quorate.transaction
    async def fetch(t: quorate.Transaction) -> list[Vault]:
        return []

    with pytest.raises(TypeError, match="only the mask"):
        UserCode([Vault, fetch])


@pytest.mark.integration
def test_secret_reaches_a_private_state_and_never_a_client() -> None:
    with quorate.Server(objects=[Vault]) as server, quorate.Objects(server.objects) as client:
        client.call(Vault.sign_up, "a", LOGIN)
        assert "hunter2" not in repr(operator_tasks(server))
        server.advance_time(60)
        assert client.call(Vault.view, "a")
        with pytest.raises(quorate.ObjectError) as caught:
            client.call(Vault.reject, "a")
        assert "hunter2" not in repr(caught.value)
        with pytest.raises(quorate.CallFailed, match="only the mask"):
            client.call(Vault.reveal, "a")
        with pytest.raises(quorate.CallFailed, match="excluded field"):
            client.call(Vault.score_later, "a")
        with pytest.raises(quorate.CallFailed, match="may have passed"):
            client.call(Vault.hold, "a", quorate.now().replace(year=3000, day=1))
