"""Generates an OpenAPI 3.1 document from the annotations and docstrings of user classes and transactions.

A function declares its errors in the `Raises:` section of its docstring. Nothing enforces that list, because the
methods that it calls may raise others, so every 409 response also allows a general `Problem`.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Annotated, Any, Final, get_args

import msgspec

from quorate._stored_names import error_name
from quorate.crdt.datatypes import is_crdt
from quorate.errors import ObjectError, ObjectExists, ObjectNotFound
from quorate.objects.model.base import OWNER_ATTR
from quorate.objects.model.declarations import walk_types
from quorate.objects.model.deferred_calls import MAX_KEY_BYTES
from quorate.objects.model.json_values.encoder import KEY_MEMBER, VERSION_MEMBER
from quorate.objects.model.reflection import DICT_SUBCLASSES, ObjectType, RemoteFunction
from quorate.objects.protocol.indexes import COUNT_PATH, OPERATORS, PAGING_PARAMETERS, Index
from quorate.objects.protocol.request_id import MAX_GENERATION
from quorate.objects.protocol.task_info import TaskFilter, TaskPage
from quorate.objects.protocol.watch_events import EVENT_STREAM
from quorate.values.pydantic_json import json_schemas, needs_pydantic

_UNION_ADVICE: Final = (
    "; use a separate field for each member, or make each a tagged Struct, as in `class Card(msgspec.Struct, tag=True)`"
)
CLASSES_EXTENSION: Final = "x-quorate-classes"
_RESPONSE_HEADERS: Final = (
    ("quorate-token", "The session token, which includes that of the request. Send it unchanged with the next request"),
    ("quorate-shard", "In a sharded cluster, where to send requests for this key: `SHARD; leader=NODE; map=VERSION`"),
)

_ERRORS: Final = MappingProxyType(
    {
        "400": "`invalid`, `too_old`: the arguments, the key or a header are invalid",
        "401": "`unauthorized`: the token or certificate is missing or unknown",
        "403": "`forbidden`: the class does not allow this operation",
        "404": "`not_found`: the object or task does not exist",
        "409": "`object_error`, `exists`: the code raised an `ObjectError`, and nothing was changed",
        "410": "`session_lost`: no replica has the writes that the token names. Start a new session",
        "412": "`version_mismatch`: the call would reset an omitted field, or return another class version",
        "413": "`too_large`: a size limit was exceeded",
        "415": "`unsupported`: the content type is not JSON",
        "500": "`failed`, `too_long`: the code failed or timed out, and nothing was changed",
        "503": "`unavailable`, `conflict`: the request was not executed, and can be retried",
        "504": "`unknown`: the request may have taken effect. Retry it with the same `idempotency-key`",
    }
)
_COMMON_STATUSES: Final = ("400", "401", "500", "503")
_PLAIN_TEXT_STATUSES: Final = ("400", "413", "503")
"""The HTTP server sends these itself for a malformed or oversized request, and when it has too many connections."""

_KEY: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "name": "key",
        "in": "path",
        "required": True,
        "schema": {"type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES},
        "description": f"The object's key, of at most {MAX_KEY_BYTES} bytes in UTF-8",
    }
)
_IDEMPOTENCY_KEY: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "name": "idempotency-key",
        "in": "header",
        "schema": {"type": "string", "format": "idempotency-key"},
        "description": "Up to 255 printable ASCII characters, such as a UUID, that no other request uses. "
        "A retry with the same key receives the first response",
    }
)
_RETRY_FAILED: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "name": "quorate-retry-failed",
        "in": "header",
        "schema": {"type": "integer", "minimum": 0, "maximum": MAX_GENERATION},
        "description": "The `failure` of a replayed error. With the same `idempotency-key`, the call runs again, and "
        "its result supersedes that error",
    }
)
_CLASS_VERSIONS: Final[Mapping[str, Any]] = MappingProxyType(
    {
        "name": "quorate-class-versions",
        "in": "header",
        "schema": {"type": "string", "format": "quorate-class-versions"},
        "description": "The class versions that the caller can read in the result, as in `order=2, gift_card=1`",
    }
)

_RAISES_SECTION: Final = re.compile(r"^Raises:\n((?:[ \t]+.*\n?|\n)+)", re.MULTILINE)
_RAISES_ENTRY: Final = re.compile(r"^([\w.]+)(?::(.*(?:\n[ \t]+.*)*))?$", re.MULTILINE)


class Problem(msgspec.Struct):
    """An RFC 9457 error response. `code` is the error category, and `error` is the name of the exception class."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    error: str
    shard: Annotated[int, msgspec.Meta(description="The shard that did not serve the request")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    recorded: Annotated[bool, msgspec.Meta(description="No attempt of this request can take effect")] = False
    replayed: Annotated[bool, msgspec.Meta(description="An earlier request with this key recorded the error")] = False
    failure: Annotated[int, msgspec.Meta(description="For a replayed error, the value for `quorate-retry-failed`")] = 0
    arguments: Annotated[list[Any], msgspec.Meta(description="The arguments of an `ObjectError`")] = []
    attributes: Annotated[dict[str, Any], msgspec.Meta(description="The attributes of an `ObjectError`")] = {}


class ClassSummary(msgspec.Struct):
    """One class in `CLASSES_EXTENSION`, which also names the classes that have no paths."""

    name: str
    is_eventual: bool
    can_list: bool


def build_openapi(
    title: str, object_types: Mapping[str, ObjectType[Any]], transactions: Mapping[str, RemoteFunction]
) -> bytes:
    """Return the OpenAPI document as JSON. Raises `TypeError` if a declared type cannot be represented in JSON."""
    state_structs = {name: object_type.state_struct for name, object_type in object_types.items()}
    schemas = _SchemaRegistry([Problem, TaskPage, *state_structs.values()])
    for object_type in object_types.values():
        for method, function in object_type.methods.items():
            schemas.add(function, f"{object_type.cls.__name__}.{method}")
    for name, function in transactions.items():
        schemas.add(function, name)
    schemas.build(object_types, state_structs)
    paths: dict[str, Any] = {}
    for object_type in object_types.values():
        paths.update(_class_paths(object_type, schemas))
    for name, function in transactions.items():
        operation = _call_operation("Transactions", name, name, function, schemas)
        paths[f"/{name}"] = {"post": {**operation, "parameters": [{**_IDEMPOTENCY_KEY}, {**_RETRY_FAILED}]}}
    for http_method, operation in _operations(paths):
        if http_method == "post":
            operation["parameters"].append({**_CLASS_VERSIONS})
    paths.update(_task_paths(schemas))
    _make_operation_ids_unique(paths)
    headers = {name: {"description": text, "schema": {"type": "string"}} for name, text in _RESPONSE_HEADERS}
    document = {
        "openapi": "3.1.0",
        "info": {"title": title, "version": "1"},
        "paths": paths,
        CLASSES_EXTENSION: {
            name: ClassSummary(object_type.cls.__name__, object_type.is_eventual, "list" not in object_type.disabled)
            for name, object_type in object_types.items()
        },
        "security": [{}, {"token": []}],  # only nodes that have `objects.token_file` require one
        "components": {
            "schemas": schemas.components,
            "headers": headers,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
    return msgspec.json.encode(document)


def _class_paths(object_type: ObjectType[Any], schemas: _SchemaRegistry) -> dict[str, Any]:
    name, tag, state = object_type.name, object_type.cls.__name__, schemas.get(object_type.state_struct)
    paths: dict[str, Any] = {}
    if "list" not in object_type.disabled:
        paths[f"/{name}"] = {"get": _list_operation(name, tag, state, schemas)}
        if not object_type.is_eventual:
            paths[f"/{name}"]["get"]["parameters"] += _query_parameters(object_type.indexes)
        paths[f"{COUNT_PATH}/{name}"] = {"get": _count_operation(name, tag, paths[f"/{name}"]["get"], schemas)}
    operations = {}
    if "read" in object_type.disabled:
        # The defaults would reveal the state of every object that was never written.
        for field in schemas.resolve(object_type.state_struct).get("properties", {}).values():
            field.pop("default", None)
    else:
        statuses = () if object_type.has_defaults else ("404",)
        operations["get"] = _operation(tag, "Read", f"get_{name}", state, statuses, schemas)
        version = {"description": "The version of the class", "schema": {"type": "integer"}}
        operations["get"]["responses"]["200"]["headers"]["quorate-class-version"] = version
        if not object_type.is_eventual:
            _describe_watch(operations["get"])
    if "delete" not in object_type.disabled:
        existed = {"type": "boolean", "description": "Whether the object existed"}
        operations["delete"] = _operation(tag, "Delete", f"delete_{name}", existed, ("504",), schemas)
    if operations:
        paths[f"/{name}/{{key}}"] = {"parameters": [{**_KEY}], **operations}
    for method, function in object_type.methods.items():
        operation = _call_operation(tag, method, f"{name}_{method}", function, schemas)
        paths[f"/{name}/{{key}}/{method}"] = {"parameters": [{**_KEY}], "post": operation}
    for http_method, operation in _operations(paths):
        if object_type.is_eventual:
            _describe_eventual_consistency(operation, schemas)
        elif http_method != "get":
            operation["parameters"] = [{**_IDEMPOTENCY_KEY}, *([{**_RETRY_FAILED}] if http_method == "post" else [])]
    return paths


def _describe_watch(operation: dict[str, Any]) -> None:
    """Add the server-sent events to the operation that reads an object."""
    operation["description"] = (
        f"With `accept: {EVENT_STREAM}`, watch the object. Each message has the latest fields as its data and the "
        "revision as its id. A `missing` event takes the place of status 404, and a `problem` event ends the stream."
    )
    operation["responses"]["200"]["content"][EVENT_STREAM] = {"schema": {"type": "string"}}
    last_event_id = {
        "name": "last-event-id",
        "in": "header",
        "schema": {"type": "string"},
        "description": "A watch omits its first event if the object still has this revision",
    }
    operation["parameters"] = [last_event_id]


def _task_paths(schemas: _SchemaRegistry) -> dict[str, Any]:
    listing = _operation("Tasks", "List pending and failed tasks", "list_tasks", schemas.get(TaskPage), (), schemas)
    state = {"name": "state", "in": "query", "schema": {"type": "string", "enum": [*get_args(TaskFilter)]}}
    has_key = {"type": "string", "pattern": r"^([^/]+|(/[^/]*|[^/]+)/[\s\S]+)$"}
    target = {"name": "object", "in": "query", "schema": has_key, "description": "`CLASS/KEY`, or a key"}
    task_id = {"name": "id", "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
    done, statuses = {"type": "boolean", "const": True}, ("403", "404", "504")
    cancel = _operation("Tasks", "Cancel a task", "cancel_task", done, statuses, schemas)
    retry = _operation("Tasks", "Retry a task now", "retry_task", done, (*statuses, "415"), schemas)
    no_fields = {"type": "object", "additionalProperties": False}
    retry["requestBody"] = {"required": True, "content": {"application/json": {"schema": no_fields}}}
    retry["description"] = "The body has no fields, but every POST needs the JSON content type."
    for operation in (cancel, retry):
        operation["responses"]["504"]["description"] = "`unknown`: the request may have taken effect"
    return {
        "/-/tasks": {"get": {**listing, "parameters": [state, target, *_page_parameters("tasks whose ids")]}},
        "/-/tasks/{id}": {"parameters": [task_id], "delete": cancel},
        "/-/tasks/{id}/retry": {"parameters": [task_id], "post": retry},
    }


def _operations(paths: Mapping[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    return [(method, value) for item in paths.values() for method, value in item.items() if method != "parameters"]


def _make_operation_ids_unique(paths: Mapping[str, Any]) -> None:
    """Add underscores to an id that is taken, as that of a transaction `stock_add` is by `Stock.add`."""
    taken: set[str] = set()
    for _, operation in _operations(paths):
        while operation["operationId"] in taken:
            operation["operationId"] += "_"
        taken.add(operation["operationId"])


class _SchemaRegistry:
    """Generates the JSON schemas of user types for OpenAPI in one pass, so that they share components."""

    def __init__(self, types: list[Any]) -> None:
        self._types = types
        self._argument_types: list[Any] = []
        self._labels: dict[int, str] = {}
        self._schemas: dict[int, dict[str, Any]] = {}
        self.components: dict[str, Any] = {}

    def add(self, function: RemoteFunction, label: str) -> None:
        self._types += [function.arguments_struct, function.return_type]
        self._argument_types.append(function.arguments_struct)
        self._labels[id(function.return_type)] = f"the return type of {label}"
        self._labels[id(function.arguments_struct)] = label

    def build(self, object_types: Mapping[str, ObjectType[Any]], state_structs: Mapping[str, Any]) -> None:
        """Generate the schemas of all added types. Raises `TypeError`, naming the first type that has none."""
        pydantic_schemas: dict[type, dict[str, Any]] = {}
        nested_objects: set[str] = set()

        def describe_custom_type(cls: type) -> dict[str, Any]:
            if needs_pydantic(cls):
                return pydantic_schemas.setdefault(cls, {"type": "object"})
            for name, object_type in object_types.items():
                if object_type.cls is cls:
                    nested_objects.add(state_structs[name].__name__)
                    return {"$ref": f"#/components/schemas/{state_structs[name].__name__}"}
            if cls in DICT_SUBCLASSES:
                return {"type": "object"}
            if is_crdt(cls):
                raise TypeError(f"declare a plain type, such as int or list[str], instead of crdt.{cls.__name__}")
            raise TypeError(f"{cls.__qualname__} is not a supported type")

        def generate(types: list[Any]) -> Any:
            template = "#/components/schemas/{name}"
            return msgspec.json.schema_components(types, schema_hook=describe_custom_type, ref_template=template)

        try:
            schemas, self.components = generate(self._types)
        except TypeError:
            for hint in self._types:
                try:
                    generate([hint])
                except TypeError as error:
                    label = self._labels.get(id(hint), getattr(hint, "__name__", str(hint)))
                    advice = _UNION_ADVICE if "union" in str(error).lower() else ""
                    raise TypeError(f"{label} cannot be represented in JSON: {error}{advice}") from error
            raise
        if pydantic_schemas:  # The first pass has only collected these types.
            inputs = [*walk_types(self._argument_types, into_models=False)]
            outputs = {
                *walk_types([hint for hint in self._types if hint not in self._argument_types], into_models=False)
            }
            described, definitions = json_schemas([*pydantic_schemas], inputs, outputs, self.components.keys())
            pydantic_schemas.update(described)
            schemas, self.components = generate(self._types)
            self.components.update(definitions)
        for name in generate(self._argument_types)[1].keys() & self.components.keys():
            if "properties" in self.components[name]:  # `RemoteFunction` refuses unknown fields at every depth.
                self.components[name]["additionalProperties"] = False
        for name in nested_objects & self.components.keys():
            self.components[name]["properties"] |= {
                KEY_MEMBER: {"type": "string", "description": "The object's key, in an argument or a result"},
                VERSION_MEMBER: {"type": "integer", "description": "The class version there, unless it is 1"},
            }
        self._schemas = {id(hint): schema for hint, schema in zip(self._types, schemas, strict=True)}

    def get(self, hint: Any) -> dict[str, Any]:
        return self._schemas[id(hint)]

    def resolve(self, hint: Any) -> dict[str, Any]:
        """Return the component that the schema of a Struct refers to."""
        component: dict[str, Any] = self.components[self.get(hint)["$ref"].rpartition("/")[2]]
        return component

    def define(self, name: str, schema: dict[str, Any]) -> dict[str, Any]:
        """Add a component, under a longer name if another schema has this one, and return a reference to it."""
        while self.components.setdefault(name, schema) != schema:
            name += "_"
        return {"$ref": f"#/components/schemas/{name}"}


def _list_operation(name: str, tag: str, state: dict[str, Any], schemas: _SchemaRegistry) -> dict[str, Any]:
    def define(suffix: str, **properties: Any) -> dict[str, Any]:
        required = [member for member in properties if member != "cursor"]
        return schemas.define(tag + suffix, {"type": "object", "properties": properties, "required": required})

    entry = define(
        "Entry", key={"type": "string"}, revision={"type": "integer"}, version={"type": "integer"}, state=state
    )
    next_path = {"type": ["string", "null"], "description": "The path of the next page, or null on the last page"}
    page = define("Page", objects={"type": "array", "items": entry}, next=next_path, cursor={"type": "string"})
    operation = _operation(tag, f"List {tag}", f"list_{name}", page, (), schemas)
    cursor = {
        "name": "cursor",
        "in": "query",
        "schema": {"type": "string", "format": "quorate-cursor"},
        "description": "Continue after the response that had this cursor. The conditions and order must be the same",
    }
    return {**operation, "parameters": [*_page_parameters("objects whose keys"), cursor]}


def _count_operation(name: str, tag: str, listing: Mapping[str, Any], schemas: _SchemaRegistry) -> dict[str, Any]:
    properties = {
        "count": {"type": ["integer", "null"], "description": "The number of matches, or null if `next` is set"},
        "next": {"type": ["string", "null"], "description": "The path that continues an unfinished count"},
    }
    result = schemas.define("ObjectCount", {"type": "object", "properties": properties, "required": [*properties]})
    parameters = [each for each in listing["parameters"] if each["name"] not in ("after", "limit", "order_by")]
    return {**_operation(tag, f"Count {tag}", f"count_{name}", result, (), schemas), "parameters": parameters}


def _query_parameters(indexes: Mapping[str, Index]) -> list[dict[str, Any]]:
    orders = [sign + field for field in ("key", *indexes) for sign in ("", "-")]
    order_text = (
        "The order, which `-` reverses. The default is the first field that has a range, or else the key. In the order "
        "of a field, use `cursor` instead of `after`"
    )
    parameters: list[tuple[str, dict[str, Any], str]] = [
        ("prefix", {"type": "string"}, "List only objects whose keys start with this text"),
        ("order_by", {"type": "string", "enum": orders}, order_text),
    ]
    for field, index in indexes.items():
        is_type = index.kind in ("string", "number", "boolean")
        value = {"type": index.kind} if is_type else {"type": "string", "format": index.kind}
        for operator, text in OPERATORS.items():
            if operator != "prefix" or index.kind == "string":
                name = field if operator == "eq" and field not in PAGING_PARAMETERS else f"{field}.{operator}"
                schema = {"null": {"type": "boolean"}, "in": {"type": "string", "format": "json-array"}}.get(
                    operator, value
                )
                parameters.append((name, schema, f"List only objects whose `{field}` {text}"))
    return [{"name": name, "in": "query", "schema": schema, "description": text} for name, schema, text in parameters]


def _page_parameters(subject: str) -> list[dict[str, Any]]:
    return [
        {
            "name": "after",
            "in": "query",
            "schema": {"type": "string"},
            "description": f"List only {subject} sort after this one",
        },
        {"name": "limit", "in": "query", "schema": {"type": "integer", "minimum": 1, "maximum": 1000, "default": 100}},
    ]


def _call_operation(
    tag: str, name: str, operation_id: str, function: RemoteFunction, schemas: _SchemaRegistry
) -> dict[str, Any]:
    statuses = ("404", "409", "412", "413", "415", "504")
    operation = _operation(tag, name, operation_id, schemas.get(function.return_type), statuses, schemas)
    if doc := inspect.getdoc(function.run):
        operation["description"] = doc
    operation["requestBody"] = {
        "required": True,  # without a body, a client would omit the content type too
        "content": {"application/json": {"schema": schemas.get(function.arguments_struct)}},
    }
    errors = _declared_errors(function)
    for status in ("404", "409"):
        matching = [error for error in errors if (error is ObjectNotFound) == (status == "404")]
        if matching:
            response = operation["responses"][status]
            response["description"] += "\n" + "".join(f"\n- `{error.__name__}`: {errors[error]}" for error in matching)
            choices = [*(_error_schema(error, schemas) for error in matching), schemas.get(Problem)]
            response["content"]["application/problem+json"]["schema"] = {"anyOf": choices}
    return operation


def _declared_errors(function: RemoteFunction) -> dict[type[ObjectError], str]:
    """Return the `ObjectError` classes that the docstring lists under `Raises:`, each with its explanation."""
    section = _RAISES_SECTION.search(inspect.getdoc(function.run) or "")
    errors: dict[type[ObjectError], str] = {}
    names = {"ObjectNotFound": ObjectNotFound, "ObjectExists": ObjectExists, **inspect.unwrap(function.run).__globals__}
    if not section:
        return errors
    for name, text in _RAISES_ENTRY.findall(textwrap.dedent(section[1])):
        first, *attributes = name.split(".")
        error = getattr(getattr(function.run, OWNER_ATTR, None), first, names.get(first))
        for attribute in attributes:
            error = getattr(error, attribute, None)
        if isinstance(error, type) and issubclass(error, ObjectError):
            errors[error] = " ".join(text.split())
    return errors


def _error_schema(error: type[ObjectError], schemas: _SchemaRegistry) -> dict[str, Any]:
    name = {"type": "object", "properties": {"error": {"type": "string", "const": error_name(error)}}}
    schema: dict[str, Any] = {"allOf": [schemas.get(Problem), name]}
    if doc := vars(error).get("__doc__"):
        schema["description"] = doc.strip().partition("\n")[0]
    return schemas.define(error.__name__, schema)


def _describe_eventual_consistency(operation: dict[str, Any], schemas: _SchemaRegistry) -> None:
    """Add the headers and errors of an eventually consistent class to one of its operations."""
    level = {
        "name": "quorate-consistency",
        "in": "header",
        "schema": {"type": "string", "enum": ["one", "session", "quorum", "all", "eventual"]},
        "description": "How many replicas of this eventually consistent class must respond. `eventual` means `one`. "
        "The default is `one`, or `session` if the request has a `quorate-token`",
    }
    token = {
        "name": "quorate-token",
        "in": "header",
        "schema": {"type": "string", "format": "quorate-token"},
        "description": "The token of the latest response. Except at level `one`, the request sees what it names",
    }
    operation["parameters"] = [*operation.get("parameters", ()), level, token]
    unknown = "`unknown`: a write may be stored, and will then reach all replicas. A retry could apply it twice"
    operation["responses"].update(
        {"410": _error_response("410", schemas), "504": {**_error_response("504", schemas), "description": unknown}}
    )


def _error_response(status: str, schemas: _SchemaRegistry) -> dict[str, Any]:
    content: dict[str, Any] = {"application/problem+json": {"schema": schemas.get(Problem)}}
    if status in _PLAIN_TEXT_STATUSES:
        content["text/plain"] = {"schema": {"type": "string"}}
    return {"description": _ERRORS.get(status, "Nothing was changed, unless `code` is `unknown`"), "content": content}


def _operation(
    tag: str, summary: str, operation_id: str, result: dict[str, Any], statuses: Iterable[str], schemas: _SchemaRegistry
) -> dict[str, Any]:
    """Describe an operation that returns `result`, and can fail with `statuses` besides the common ones."""
    headers = {name: {"$ref": f"#/components/headers/{name}"} for name, _ in _RESPONSE_HEADERS}
    done = {"description": "Done", "headers": headers, "content": {"application/json": {"schema": result}}}
    errors = {status: _error_response(status, schemas) for status in sorted({*_COMMON_STATUSES, *statuses, "default"})}
    return {"tags": [tag], "summary": summary, "operationId": operation_id, "responses": {"200": done, **errors}}
