"""The interface and JSON types through which the web console browses a service's data, changes keys and frees locks.

Keys and values are bytes, but JSON only has text. Each byte is therefore sent as one character from U+0000 to U+00FF
(see `as_text` and `as_bytes`), and the console decodes the result for display.

All reads use this node's store, so they may be slightly stale. They run incrementally, so that browsing does not delay
client requests.

A browser does not know its caller. The console passes every result for an observer through `hide_values`, which keeps
only integers, booleans and the fields that are declared `Public`. A new field or view is therefore hidden by default.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Annotated, Final, Literal, Protocol, TypeAlias, TypeVar, get_type_hints, runtime_checkable

import msgspec

PAGE_SIZE: Final = 100
"""Maximum number of entries in one page of a listing."""
MAX_VALUE_BYTES: Final = 64 << 10
"""A current value is truncated to this size."""
MAX_PAST_VALUE_BYTES: Final = 4 << 10
"""The value of a past version is truncated to this size."""
MAX_WAIT_QUEUES: Final = 500
MAX_CLAIMS_PER_QUEUE: Final = 50
DEAD_LETTERS_PER_PAGE: Final = 20
MAX_SESSIONS: Final = 200
MAX_KEYS_PER_SESSION: Final = 20
"""Maximum number of keys that are listed for one session."""
MAX_SERVICES: Final = 200
MAX_INSTANCES_PER_SERVICE: Final = 25
MAX_AGENTS: Final = 100
MAX_SERVICES_PER_AGENT: Final = 10
MAX_CHECKS_PER_AGENT: Final = 5

HOLDER_CHANGED: Final = "this client no longer holds it, so nothing was released"
KEY_CHANGED: Final = "the key was changed or deleted after it was shown, so nothing was changed"
LETTER_CHANGED: Final = "this dead letter was already retried or discarded, so nothing was changed"
KEY_EXISTS: Final = "the key already exists, so this value was not saved"

_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")

_T = TypeVar("_T")
_PUBLIC: Final = "public"
Public: TypeAlias = Annotated[_T, _PUBLIC]
"""Marks a field that observers may see: a name, an ID or a state, but nothing that is taken from a stored value."""


class ListingEntry(msgspec.Struct, omit_defaults=True):
    """One row in the console's data browser: a key, or a directory (a key prefix that ends at a slash)."""

    name: Public[str]
    path: Public[str]
    descendants: int = 0
    """Number of keys in the directory."""
    has_value: bool = True


class ListingPage(msgspec.Struct):
    """One page of a directory listing or of search results in the console's data browser."""

    entries: list[ListingEntry]
    next: Public[str] = ""
    """The `start` argument for the next page, or empty if this is the last page."""


class PastVersion(msgspec.Struct):
    """One version in the history of a key, as the console's data browser shows it."""

    revision: int
    at_ms: int
    """Unix time of the change, or 0 if this node does not know it."""
    size_bytes: int
    value: str | None


class KeyDetails(msgspec.Struct):
    """A key with its value, metadata and history, as the console's data browser shows it."""

    path: Public[str]
    size_bytes: int
    value: str | None
    """The value, truncated if it is long. `None` if it cannot be read."""
    metadata: Public[dict[str, int | str]]
    """Service-specific fields. The names of time fields end in `_ms`."""
    history: list[PastVersion] = []
    """The versions of the key, newest first, including the current one."""
    revision: Public[str] = ""
    """The `revision` argument of `delete` and `update`. It is text because JavaScript rounds 64-bit numbers."""
    edit_obstacle: Literal["truncated", "binary"] | None = None
    """The reason why the value cannot be edited as text. The console sets it with `find_edit_obstacle`."""


class ClaimView(msgspec.Struct):
    """A holder or waiter of a lock or another recipe, as the console's data browser shows it."""

    owner: str
    """The description that the client gave of itself, which is usually the value of its key."""
    path: Public[str]
    token: int
    session: Public[str]
    since_ms: int = 0


class WaitQueueView(msgspec.Struct):
    """The holders and waiters of a lock, election or similar recipe, as the console's data browser shows them."""

    kind: Public[str]
    """One of lock, election, rwlock, semaphore, barrier, service or queue."""
    name: Public[str]
    path: Public[str]
    claims: list[ClaimView]
    """The first claims: the holders and then the waiters, each oldest first."""
    holders: int
    """How many claims, counted from the front, are holders."""
    length: int
    """Total number of claims, including those that are not listed."""
    counts: Public[dict[str, int]] = {}
    """For a queue, the number of items in each state: waiting, later, taken and dead."""


class DeadLetterView(msgspec.Struct):
    """A job that is no longer delivered, as the console shows it. All its text is encoded like a value."""

    path: Public[str]
    revision: Public[str]
    id: Public[str]
    function: str
    """Empty for a plain job."""
    attempts: int
    failed_ms: int
    error: str
    traceback: str
    size_bytes: int
    value: str | None
    """The payload or the arguments, truncated if they are long. `None` if they contain secrets."""


class DeadLetterPage(msgspec.Struct):
    """One page of a queue's dead letters."""

    entries: list[DeadLetterView]
    next: Public[str] = ""
    """The `start` argument for the next page, or empty if this is the last page."""


class SessionView(msgspec.Struct):
    """A client session or lease and the keys that end with it, as the console's data browser shows them."""

    session: Public[str]
    timeout_ms: int
    keys: Public[list[str]]
    """Up to `MAX_KEYS_PER_SESSION` of the session's keys."""
    count: int
    """Total number of the session's keys."""
    node: Public[int | None] = None
    """The node that the client is connected to, if known."""


class WatchView(msgspec.Struct):
    """A watched key or range and its number of clients on this node, as the console's data browser shows them."""

    path: Public[str]
    is_range: bool
    clients: int


class SessionOverview(msgspec.Struct):
    """A service's sessions and the watches on this node, as the console's data browser lists them."""

    sessions: list[SessionView]
    count: int
    """Total number of sessions, including those that are not listed."""
    watches: list[WatchView]


class CheckView(msgspec.Struct):
    """A health check, as the console's Services and Agents views show it."""

    name: Public[str]
    status: Public[str]
    """One of passing, warning or critical."""
    output: str
    """The beginning of the check's output."""


class InstanceView(msgspec.Struct):
    """An instance of a registered service with its checks, as the console's Services view shows it."""

    id: Public[str]
    node: Public[str]
    address: Public[str]
    tags: list[str]
    status: Public[str]
    """The worst status of the checks."""
    checks: list[CheckView]


class ServiceView(msgspec.Struct):
    """A service that clients have registered, as the console's Services view shows it. Its text is not encoded."""

    name: Public[str]
    instances: list[InstanceView]
    """Up to `MAX_INSTANCES_PER_SERVICE` instances, the least healthy first."""
    counts: Public[dict[str, int]]
    """The number of instances with each status, including those that are not listed."""


class CatalogOverview(msgspec.Struct):
    """The registered services, as the console's Services view lists them."""

    services: list[ServiceView]
    """Up to `MAX_SERVICES` services, the least healthy first."""
    count: int
    """Total number of services, including those that are not listed."""


class AgentView(msgspec.Struct):
    """A server or client agent, as the console's Agents view shows it. Its text is not encoded."""

    name: Public[str]
    address: Public[str]
    is_server: bool
    is_alive: bool
    services: Public[list[str]] = []
    """The IDs of up to `MAX_SERVICES_PER_AGENT` instances."""
    service_count: int = 0
    failing_checks: list[CheckView] = []
    """Up to `MAX_CHECKS_PER_AGENT` checks, the critical ones first."""
    failing_check_count: int = 0


class AgentOverview(msgspec.Struct):
    """The agents that match a search, as the console's Agents view lists them."""

    agents: list[AgentView] = []
    """Up to `MAX_AGENTS` agents, the least healthy first."""
    count: int = 0
    """Total number of matching agents, including those that are not listed."""
    failed_count: int = 0


class DataUnavailable(Exception):
    """Raised by a `DataBrowser` if part of the data is on other nodes and cannot be reached."""


class ChangeInDoubt(Exception):
    """Raised by a `DataBrowser` or `KeyEditor` if a change may have been applied, or may still be."""


class DataBrowser(Protocol):
    """The interface through which the web console inspects a service's data, deletes keys and releases locks."""

    async def entries(self, directory: bytes, start: bytes, search: bytes) -> ListingPage:
        """Return one page of the direct children of `directory`, beginning at `start`.

        If `search` is not empty, return the keys at any depth whose names contain it instead.
        """
        ...

    async def item(self, path: bytes) -> KeyDetails | None:
        """Return the details of the key at `path`, or `None` if it does not exist."""
        ...

    async def wait_queues(self) -> list[WaitQueueView]: ...

    async def sessions(self) -> SessionOverview: ...

    async def delete(self, path: bytes, revision: int) -> str | None:
        """Delete one key if it still has this `KeyDetails.revision`.

        Returns:
            None on success, otherwise the reason.
        """
        ...

    async def unlock(self, path: bytes, token: int) -> str | None:
        """Remove the claim at `path` if it still has this fencing token, in a way that its holder notices.

        Returns:
            None on success, otherwise the reason.
        """
        ...


@runtime_checkable
class QueryBrowser(Protocol):
    """The additional interface of a `DataBrowser` whose data has indexes."""

    async def query(self, text: str, start: bytes) -> ListingPage:
        """Return one page of the matches of a query such as `order?status=paid`. Raises `BadRequestError`."""
        ...


@runtime_checkable
class CatalogBrowser(Protocol):
    """The additional interface of a `DataBrowser` whose service has a catalog for service discovery."""

    async def catalog(self) -> CatalogOverview:
        """Return the registered services."""
        ...

    async def agents(self, search: str) -> AgentOverview:
        """Return the agents whose name or address contains `search`, ignoring letter case."""
        ...


@runtime_checkable
class QueueBrowser(Protocol):
    """The additional interface of a `DataBrowser` whose service stores job queues."""

    async def dead_letters(self, queue_path: bytes, start: bytes) -> DeadLetterPage:
        """Return one page of the dead letters of the queue with this `WaitQueueView.path`, beginning at `start`."""
        ...

    async def change_dead_letter(self, action: Literal["retry", "discard"], path: bytes, revision: int) -> str | None:
        """Retry or discard a dead letter if it still has this revision. Return None, or the reason for a failure."""
        ...


@runtime_checkable
class KeyEditor(Protocol):
    """The additional interface of a `DataBrowser` whose keys can be created and edited.

    Both methods return None on success, or the reason for a failure. They raise `ChangeInDoubt` if neither is certain.
    """

    async def create(self, path: bytes, value: bytes) -> str | None:
        """Create a key unless it exists."""
        ...

    async def update(self, path: bytes, value: bytes, revision: int) -> str | None:
        """Replace the value of a key if it was last changed at `revision`. Keep its lease, session, flags and ACL."""
        ...


def hide_values(view: object) -> object:
    """Return the part of a browser's result that an observer may see. Other fields become None or empty.

    Structs are changed in place, because copying a large view would block the event loop.
    """
    if isinstance(view, list):
        return [hide_values(each) for each in view if isinstance(each, msgspec.Struct)]
    if not isinstance(view, msgspec.Struct):
        return None
    for name in _restricted_fields(type(view)):
        setattr(view, name, hide_values(getattr(view, name)))
    return view


@cache
def _restricted_fields(view_type: type) -> tuple[str, ...]:
    return tuple(
        name
        for name, hint in get_type_hints(view_type, include_extras=True).items()
        if hint not in (int, bool) and _PUBLIC not in getattr(hint, "__metadata__", ())
    )


def find_edit_obstacle(item: KeyDetails) -> Literal["truncated", "binary"] | None:
    """Return the reason why a text field would not preserve the value of `item`, or None if it would."""
    if item.value is None:
        return None
    if len(item.value) < item.size_bytes:
        return "truncated"
    try:
        text = as_bytes(item.value).decode()
    except UnicodeDecodeError:
        return "binary"
    # A text field turns every line ending into LF. The console restores CRLF only if all lines had it.
    if text.count("\r\n") == text.count("\n"):
        text = text.replace("\r\n", "\n")
    return "binary" if _CONTROL_CHARACTER.search(text) else None


def as_text(data: bytes) -> str:
    """Return `data` as a string with one character per byte."""
    return data.decode("latin-1")


def as_bytes(text: str) -> bytes:
    """Reverse `as_text`. Characters above U+00FF, which no key can produce, become `?`."""
    return text.encode("latin-1", "replace")
