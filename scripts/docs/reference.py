"""MkDocs hook that generates the tables of the reference pages from the code.

A page requests a part with a line of the form `<!-- generate: NAME -->`, where NAME is a key of `GENERATORS`. To change
the text, edit the docstring or help text in the source.
"""

from __future__ import annotations

import ast
import dataclasses
import gc
import inspect
import itertools
import json
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from http.client import HTTPConnection
from pathlib import Path
from types import MappingProxyType, NoneType, UnionType
from typing import Any, Final, get_args, get_origin, get_type_hints

import click
from prometheus_client.parser import text_string_to_metric_families

import quorate
from quorate.cli.main import SECTIONS, main
from quorate.client.objects.errors import ERROR_TYPES_BY_CODE
from quorate.common.docs_links import docs_link
from quorate.common.runtime.histogram import Histogram
from quorate.common.runtime.memory import READS, MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.wire.admin import BackupStatus, CrlStatus, GroupStatus, NodeStatus, QuotaStatus, RouterStatus
from quorate.node.config.address import Address
from quorate.node.config.config import ListenConfig, NodeConfig
from quorate.node.config.reader import keys_of
from quorate.node.monitoring.conditions import CONDITION_TYPES
from quorate.node.monitoring.metrics import SERVICE_GAUGES, SERVICE_METRICS, NodeMetrics, PrometheusExporter
from quorate.objects.protocol.messages import Problem
from quorate.services.objects.http.common import STATUS_BY_CODE
from quorate.services.registry import SERVICES

MARKER: Final = re.compile(r"^<!-- generate: (\S+) -->$", re.MULTILINE)
DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
PAGES_BY_LINK: Final = MappingProxyType(
    {docs_link(page): page for page in (file.relative_to(DOCS).as_posix() for file in DOCS.rglob("*.md"))}
)


def on_startup(**_: object) -> None:
    # A build allocates millions of long-lived objects, and scanning them at the default rate would take seconds.
    gc.set_threshold(200_000)


def on_page_markdown(markdown: str, **_: object) -> str:
    return MARKER.sub(lambda match: "\n\n".join(GENERATORS[match[1]]()), markdown)


def table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headers, ["---"] * len(headers), *rows]
    return "\n".join(f"| {' | '.join(' '.join(cell.split()) for cell in line)} |" for line in lines)


# --- Commands --------------------------------------------------------------------------------------------


def commands() -> Iterator[str]:
    root = click.Context(main, info_name="quorate")
    for heading, names in SECTIONS.items():
        yield f"## {heading}"
        for name in names:
            yield from describe_command(root, name)


def describe_command(parent: click.Context, name: str) -> Iterator[str]:
    """Yield the paragraphs that describe a command and its subcommands."""
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None
    context = click.Context(command, parent, info_name=name)
    yield f"### {context.command_path}"
    yield from help_paragraphs(command.help or "")
    yield f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    records = [option.get_help_record(context) for option in command.params if isinstance(option, click.Option)]
    if rows := [(f"`{record[0]}`", option_help(record[1])) for record in records if record is not None]:
        yield table(("Option", "Description"), rows)
    yield from help_paragraphs(command.epilog)
    if isinstance(command, click.Group):
        for subcommand in command.list_commands(context):
            yield from describe_command(context, subcommand)


def help_paragraphs(text: str | None) -> Iterator[str]:
    """Convert help text to Markdown. In click, a paragraph that starts with a backspace character is preformatted."""
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        if not paragraph.startswith("\b"):
            yield to_markdown(paragraph)
            continue
        body = paragraph.removeprefix("\b\n")
        title, _, rest = body.partition("\n")
        if title == "Documentation:":
            pages = [PAGES_BY_LINK[line.strip()] for line in rest.splitlines()]
            yield f"See {' and '.join(f'[{page}](../{page})' for page in pages)}."
            continue
        if title.endswith(":"):
            yield to_markdown(title)
            body = textwrap.dedent(rest)
        yield f"```text\n{body}\n```"


def option_help(text: str) -> str:
    """Convert an option's help to Markdown, with click's bracketed default and range on a line of their own."""
    description, *notes = re.split(r"  \[", text)
    details = to_markdown("; ".join(note.removesuffix("]") for note in notes))
    return to_markdown(description) + (f"<br>*{details}*" if notes else "")


def to_markdown(text: str) -> str:
    """Escape plain text, and format its option names as code."""

    def convert(match: re.Match[str]) -> str:
        return match["code"] or (f"`{match['option']}`" if match["option"] else f"&#{ord(match[0])};")

    return re.sub(r"(?P<code>`[^`]*`)|(?P<option>--\w[\w-]*)|[<>*|\[\]]", convert, text)


# --- Configuration ---------------------------------------------------------------------------------------

TYPE_NAMES: Final[Mapping[object, str]] = {
    Address: "address",
    Mapping: "table",
    Path: "path",
    bool: "boolean",
    int: "integer",
    str: "string",
    tuple: "list of strings",
}


def settings(section: Any = NodeConfig, name: str = "") -> Iterator[str]:
    """Yield the paragraphs that describe the dataclass of a TOML section, followed by those of its subsections."""
    hints = get_type_hints(section)
    docstrings = {key: text for base in section.__mro__[:-1] for key, text in field_docstrings(base).items()}
    rows, subsections = [], {}
    for field in keys_of(section):
        kind, key = without_none(hints[field.name]), f"{name}.{field.name}".removeprefix(".")
        if dataclasses.is_dataclass(kind):
            subsections[key] = kind
            continue
        description = docstrings.get(field.name, "").replace("\n\n", "<br><br>")
        if "low" in field.metadata:
            description += f"<br>*range: {field.metadata['low']:,} to {field.metadata['high']:,}*"
        rows.append((f"`{key}`<br>*{TYPE_NAMES[get_origin(kind) or kind]}*", format_default(field), description))
    if section is NodeConfig:
        subsections |= {spec.name: spec.config_type for spec in SERVICES.values() if keys_of(spec.config_type)}
    if section is ListenConfig:
        rows += [
            (
                f"`listen.{listener.name}`<br>*address*",
                f'`"127.0.0.1:{listener.port}"`',
                f"The address for {listener.title} clients, while the `{spec.name}` service is enabled.",
            )
            for spec in SERVICES.values()
            for listener in spec.listeners
        ]
    yield f"## `[{name}]`" if name else "## Top-level keys"
    if name:
        yield inspect.cleandoc(section.__doc__)
    yield table(("Key", "Default", "Description"), rows)
    for key, subsection in subsections.items():
        yield from settings(subsection, key)
        if subsection is ListenConfig:
            yield from ("## `[advertise]`", docstrings["advertise"], advertise_table())


def advertise_table() -> str:
    rows = [
        (
            f"`advertise.{name}`<br>*address{' or URL' if spec.advertises_urls else ''}*",
            f"from `listen.{name}`",
            f"The address at which {spec.title} clients reach this node.",
        )
        for name, spec in SERVICES.items()
    ]
    return table(("Key", "Default", "Description"), rows)


def without_none(annotation: Any) -> Any:
    is_union = isinstance(annotation, UnionType)
    return next(kind for kind in get_args(annotation) if kind is not NoneType) if is_union else annotation


def field_docstrings(cls: type) -> dict[str, str]:
    """Return the string literal that follows each field of a class. Python discards these at run time."""
    definition = ast.parse(inspect.getsource(cls)).body[0]
    assert isinstance(definition, ast.ClassDef)
    docstrings = {}
    for statements in itertools.pairwise(definition.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                docstrings[name] = inspect.cleandoc(text)
    return docstrings


def format_default(field: dataclasses.Field[Any]) -> str:
    value = field.default
    if value is dataclasses.MISSING or "default" in field.metadata:
        return str(field.metadata.get("default", "required"))
    if value is None or value == "":
        return "unset"
    literal = f"`{json.dumps(str(value) if isinstance(value, Address) else value)}`"
    if field.name.endswith("_bytes"):
        shift, unit = next(pair for pair in ((30, "GiB"), (20, "MiB"), (10, "KiB"), (0, "B")) if value >> pair[0])
        return f"{literal}<br>{value / (1 << shift):g} {unit}"
    return literal


# --- Metrics ---------------------------------------------------------------------------------------------


def node_metrics() -> Iterator[str]:
    """Describe the metrics of an imaginary leader whose status produces a sample, and so the labels, of each one."""
    router_prefixes = ("eventual_", "failed_migrations")
    stats = {metric.key: 0 for metric in SERVICE_METRICS if metric.key.startswith(router_prefixes)}
    leadership: dict[str, Any] = {"role": "leader", "leader": 0, "term": 1, "ready": True}
    group = GroupStatus(
        group=3,
        service="objects",
        name="objects/0",
        commit_index=0,
        applied_index=0,
        match_indexes={"1": 0},
        store={"revision": 0},
        frontend={metric.key: 0 for metric in SERVICE_METRICS if metric.key not in stats},
        **leadership,
    )
    router = RouterStatus(service="objects", group=3, serving=True, map_version=1, shards={"0": 3}, frontend=stats)
    status = NodeStatus(
        cluster_id="0" * 32,
        cluster="",
        node=0,
        protocol="",
        members=(),
        groups=(group,),
        routers=(router,),
        conditions=(CONDITION_TYPES[0].report(""),),
        backup=BackupStatus(destination="", interval_s=0, last_success_s=0),
        certificate_expiry_s={"etcd": 0},
        ca_expiries_s={"etcd": (0,)},
        crls={"etcd": CrlStatus("", 0, 0)},
        quotas={"objects": QuotaStatus(0, 1, 1)},
        **leadership,
    )
    memory = MemoryBudget()
    memory.child("etcd").for_use(READS)
    metrics = NodeMetrics(["objects/0"])
    metrics.peer_round_trips[1] = Histogram()
    operation = metrics.requests["objects"].operation("call")
    operation.record(0)
    operation.count_error("503", is_server_fault=True)
    gauges = {(gauge, gauge.labels): 0.0 for gauge in SERVICE_GAUGES}
    exporter = PrometheusExporter(
        lambda: status, metrics, Scheduler(), memory, include_process_metrics=True, gauges=lambda: gauges
    )
    yield metrics_table(exporter.render().decode())


def conditions() -> Iterator[str]:
    rows = []
    for each in CONDITION_TYPES:
        checks = ", ".join(f"`{check}`" for check in each.fails)
        advice = each.advice and f" Next: {each.advice}."
        rows.append((f"`{each.code}`", each.severity.value, checks, each.description + advice))
    yield table(("Code", "Severity", "Fails", "Meaning"), sorted(rows))


def etcd_metrics() -> Iterator[str]:
    with quorate.Server() as server:
        connection = HTTPConnection(server.address)
        connection.request("POST", "/v3/kv/range", '{"key": "YQ=="}')  # The RPC metrics need a sample.
        connection.getresponse().read()
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
        connection.close()
    yield metrics_table(re.sub(r"^(# \w+ )?process_.*\n", "", text, flags=re.MULTILINE))


def metrics_table(exposition: str) -> str:
    rows = []
    for family in text_string_to_metric_families(exposition):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
        rows.append((f"`{name}`", family.type, ", ".join(f"`{label}`" for label in labels), family.documentation))
    return table(("Name", "Type", "Labels", "Description"), sorted(rows))


# --- Errors ----------------------------------------------------------------------------------------------


def exception_tree() -> Iterator[str]:
    exported = [getattr(quorate, name) for name in quorate.__all__]

    def lines(error: type[Exception], indent: str) -> Iterator[str]:
        builtins = [f"`{base.__module__}.{base.__name__}`" for base in error.__bases__[1:]]
        also = f" (also {' and '.join(builtins).replace('builtins.', '').replace('_queue', 'queue')})"
        yield f"{indent}- [`{error.__name__}`][quorate.{error.__name__}]{also if builtins else ''}"
        for subclass in error.__subclasses__():
            if subclass in exported:
                yield from lines(subclass, indent + "    ")

    yield "\n".join(lines(quorate.QuorateError, ""))


def object_errors() -> Iterator[str]:
    meanings = dict(re.findall(r'^- "(\w+)": (.*(?:\n  .*)*)', field_docstrings(Problem)["code"], re.MULTILINE))
    # The client picks these exceptions by the `error` field of the response, not only by its code.
    exceptions = {code: f"`{error.__name__}`" for code, error in ERROR_TYPES_BY_CODE.items()}
    exceptions |= {"object_error": "`ObjectError`", "not_found": "`ObjectNotFound` or `InvalidCommand`"}
    rows = [
        (str(status.value), f"`{code}`", meanings[code], exceptions.get(code, "`InvalidCommand`"))
        for code, status in STATUS_BY_CODE.items()
    ]
    yield table(("Status", "Code", "Meaning", "Python exception"), sorted(rows))


GENERATORS: Final[Mapping[str, Callable[[], Iterator[str]]]] = {
    "commands": commands,
    "settings": settings,
    "conditions": conditions,
    "node-metrics": node_metrics,
    "etcd-metrics": etcd_metrics,
    "exception-tree": exception_tree,
    "object-errors": object_errors,
}
