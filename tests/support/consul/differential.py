"""Sends the same requests to Consul and to Quorate, and compares the responses.

Indexes differ between the servers, so they are compared through their relations:

- An index in a body is replaced by the number of the step in which it first appeared. The whole state is read after
  every write, so that number identifies the write.
- A blocking query is parked before every write. On Quorate, it must return if the write changes its result, and must
  stay parked if the write changes neither the result nor the index on Consul. Consul's index changes more often,
  because it is often that of a whole table.

Quorate follows Consul 1.20, and the reference is 1.7. `_without_additions` and `_CHANGED_ERRORS` cover the changes in
between. The other exceptions are `DIFFERENCES`, `_may_wake_early` and the commented normalizations.
docs/reference/consul.md lists those that can change a client's behavior.
"""

from __future__ import annotations

import contextlib
import json
import re
import select
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest

from tests.support.consul.random_requests import UNKNOWN_ID, Request, catalog_operation, get
from tests.support.consul.servers import Agent, Response, receive
from tests.support.deadlines import scaled

_REWORDED = re.compile(
    r"$|Request decode failed: |Failed to parse body: |Request body\(|Conflicting flags: |Transaction contains too many"
)
_MISSING_ACL_OBJECT = re.compile(r"No such |[Cc]annot find ")
_ADDED_FIELDS = {
    "CheckID": ("Interval", "Timeout", "ExposedPort"),
    "EnableTagOverride": ("Datacenter", "PeerName"),
    "ServicePort": ("ServiceSocketPath",),
    "TLSSkipVerify": ("TLSServerName", "TCPUseTLS", "UDP", "GRPC", "GRPCUseTLS", "OSService"),
    "MeshGateway": ("Mode",),
    "consul-network-segment": ("consul-version",),
    "KnownLeader": ("NotModified", "Backend", "ResultsFilteredByACLs"),
}
"""The fields that 1.7 lacks, by a field that identifies their object."""
_CHANGED_ERRORS = (
    (r"PUT agent/\w+/deregister/", r"200 $|500 Unknown ", r"404 Unknown (service|check) ID "),
    (r"PUT agent/check/", r"500 (Unknown check |CheckID .* associated TTL)", r"404 Unknown check ID "),
    (r"PUT agent/service/maintenance/", r"404 No service |500 Unknown service ", r"404 Unknown service ID "),
    (r"PUT agent/check/register", r"500 ServiceID .* does not exist", r"404 ServiceID .* does not exist"),
    (r"PUT agent/check/register", r"403 Permission denied", r"404 ServiceID .* does not exist"),
    (r"PUT agent/", r"400 Invalid check: Interval must be > 0", r"400 Invalid check: Interval must be > 0"),
    (r"GET acl/policy/", r"403 ACL not found", r"404 Requested policy does not exist: ACL not found"),
    (r"GET acl/role/", r"404 $", r"404 Requested role does not exist: ACL not found"),
    (r"GET acl/token/", r"403 ACL not found", r"403 token does not exist: ACL not found"),
    (r"DELETE acl/", r"200 True", r"404 Cannot find \w+ to delete"),
)
"""Patterns for a request, for the status and text of 1.7, and for those of 1.20."""


@dataclass(frozen=True)
class Outcome:
    """A response without the values that are specific to one server."""

    status: int
    body: Any
    headers: tuple[str, ...]


def _without_additions(value: Any) -> Any:
    """Remove the new fields, the built-in read-only policy and the details of denials from a body."""
    if isinstance(value, str):
        return re.sub(r"(?<=^Permission denied): .* lacks permission .*", "", value)
    if isinstance(value, list):
        items = map(_without_additions, value)
        return [
            item for item in items if not (isinstance(item, dict) and item.get("Name") == "builtin/global-read-only")
        ]
    if not isinstance(value, dict):
        return value
    added = [name for marker, names in _ADDED_FIELDS.items() if marker in value for name in names]
    return {name: _without_additions(item) for name, item in value.items() if name not in added}


def _differs_in_changed_error(request: Request, consul: Outcome, quorate: Outcome) -> bool:
    texts = str(request), f"{consul.status} {consul.body}", f"{quorate.status} {quorate.body}"
    return any(all(map(re.match, patterns, texts, strict=True)) for patterns in _CHANGED_ERRORS)


def _differs_in_unchanged_keys(request: Request, consul: Outcome, quorate: Outcome) -> bool:
    """Consul 1.7 reports a transaction's index for a key that it rewrote unchanged, although it does not store it."""
    if request.path != "txn" or not consul.status == quorate.status == 200:
        return False
    expected, actual = (
        [row for result in outcome.body["Results"] for row in result.values()] for outcome in (consul, quorate)
    )
    return len(expected) == len(actual) and all(
        {**theirs, "ModifyIndex": min(theirs["ModifyIndex"], ours["ModifyIndex"])} == ours
        for theirs, ours in zip(expected, actual, strict=True)
    )


def _differs_in_listed_secrets(request: Request, consul: Outcome, quorate: Outcome) -> bool:
    """Newer versions of Consul list the secrets too."""
    if not request.path.startswith("acl/tokens") or not consul.status == quorate.status == 200:
        return False
    tokens = [{name: value for name, value in token.items() if name != "SecretID"} for token in quorate.body]
    return consul == replace(quorate, body=tokens)


DIFFERENCES: dict[str, Callable[[Request, Outcome, Outcome], bool]] = {
    "a transaction reports the stored ModifyIndex": _differs_in_unchanged_keys,
    "a read-only transaction has an index": lambda request, consul, quorate: (
        request.path == "txn" and (consul.status, consul.body) == (quorate.status, quorate.body)
    ),
    "token lists have secrets": _differs_in_listed_secrets,
    "errors about missing ACL objects have other details": lambda request, consul, quorate: (
        request.path.startswith("acl/")
        and consul.status == quorate.status == 500
        and bool(_MISSING_ACL_OBJECT.match(quorate.body))
    ),
    "Consul 1.20 has another status or text": _differs_in_changed_error,
    "an unknown ID in the catalog needs access to its node, or has another text": lambda request, consul, quorate: (
        request.path.startswith("catalog/")
        and (consul.status, quorate.status) in ((500, 403), (500, 500))
        and consul.body.startswith(("Unknown service ", "Unknown check "))
    ),
    "an invalid number is a client error": lambda request, consul, quorate: (
        (consul.status, quorate.status) == (500, 400) and "strconv.ParseUint" in consul.body
    ),
    "errors about JSON syntax, sizes and unknown endpoints have other details": lambda request, consul, quorate: (
        consul.status == quorate.status >= 400 and isinstance(consul.body, str) and bool(_REWORDED.match(consul.body))
    ),
}
"""Maps each intended difference to a predicate of the request, Consul's outcome and Quorate's outcome."""

_WAKE_TIMEOUT_S = scaled(10)
_HEADERS = ("X-Consul-Index", "X-Consul-KnownLeader", "X-Consul-LastContact")
_OPAQUE_FIELDS = ("ContentHash", "Hash", "CreateTime")
_UNORDERED = re.compile(r"session/(list|node)|acl/(policies|roles|tokens)")
"""These lists are sorted by random IDs."""


class Side:
    """One server, with the values that its placeholders stand for."""

    def __init__(self, agent: Agent, *, is_reference: bool) -> None:
        self.agent = agent
        self.is_reference = is_reference
        self.name: str = agent.get("agent/self")["Config"]["NodeName"]
        self.server_name = self.name
        self.sessions: list[str] = []
        self._acl_ids: dict[str, str] = {}
        """The ID of the newest policy or role with each name."""
        self._placeholders = {self.name: "$AGENT"}
        if agent.token:
            self._placeholders[agent.get("acl/token/self")["AccessorID"]] = "$MANAGEMENT"
            self._placeholders["Master Token"] = "Initial Management Token"  # Newer versions have renamed it.
        self.step = 0
        self._steps_by_index = {0: -1}

    def _fill(self, text: str) -> str:
        def modify_index(match: re.Match[str]) -> str:
            entries = self.agent.get(f"kv/{match[1]}")
            return str(entries[0]["ModifyIndex"] if entries else 0)

        def row_index(match: re.Match[str]) -> str:
            kind, node, id_ = match.groups()
            results = self.agent.call("PUT", "txn", [catalog_operation(kind, "get", node, id_)]).body["Results"]
            return str(results[0][kind]["ModifyIndex"] if results else 0)

        text = re.sub(r"\$S(\d+)", lambda match: self.sessions[int(match[1])], text.replace("$AGENT", self.name))
        text = re.sub(r"\$ROW\((\w+) (\S+) (\S+?)\)", row_index, text)
        text = re.sub(r"\$ID\((.*?)\)", lambda match: self._acl_ids.get(match[1], UNKNOWN_ID), text)
        return re.sub(r"\$INDEX\((.*?)\)", modify_index, text)

    def _caller(self, request: Request) -> Agent:
        return self.agent if request.token is None else replace(self.agent, token=request.token)

    def call(self, request: Request) -> Response:
        body = None if request.body is None else self._fill(request.body).encode()
        response = self._caller(request).call(request.method, self._fill(request.path), body)
        if request.path == "session/create" and response.status == 200:
            self._placeholders[response.body["ID"]] = f"$S{len(self.sessions)}"
            self.sessions.append(response.body["ID"])
        if request.path in ("acl/policy", "acl/role") and response.status == 200:
            self._placeholders[response.body["ID"]] = f"$ID({response.body['Name']})"
            self._acl_ids[response.body["Name"]] = response.body["ID"]
        return response

    def write_while_blocked(self, write: Request, read: Request) -> tuple[Response, bool]:
        """Send `write` while `read` is parked. Return its response, and whether it woke the read."""
        before = self.call(read)
        if not before.index:
            return self.call(write), self.is_reference  # Consul's index of an empty ACL table is 0, which never blocks.
        path = f"{self._fill(read.path)}{'&' if '?' in read.path else '?'}index={before.index}"
        with contextlib.closing(self._caller(read).send("GET", path)) as parked:
            response = self.call(write)
            after = self.call(read)
            context = (
                f"{self.name}: {read} during {write}: from {before.index} {before.body} to {after.index} {after.body}"
            )
            has_changed = after.body != before.body
            if has_changed and after.index > before.index:
                assert parked.sock is not None
                parked.sock.settimeout(_WAKE_TIMEOUT_S)
                try:
                    assert receive(parked).index > before.index, f"returned without a new index: {context}"
                except TimeoutError:
                    assert self.is_reference, f"did not return: {context}"
            elif not self.is_reference:
                assert after.index >= before.index, f"the index decreased: {context}"
                assert not has_changed, f"missed a change: {context}"
                has_returned = select.select([parked.sock], [], [], 0)[0]
                assert after.index > before.index or not has_returned, f"returned early: {context}"
        return response, has_changed or after.index != before.index

    def outcome(self, request: Request, response: Response) -> Outcome:
        body = self._normalize(response.body if self.is_reference else _without_additions(response.body))
        if _UNORDERED.match(request.path) and isinstance(body, list):
            body.sort(key=lambda item: item.get("ID") or item["AccessorID"])
        if request.path.endswith("?passing") and isinstance(body, list):  # Consul's filter reorders the instances.
            body.sort(key=lambda instance: (instance["Node"]["Node"], instance["Service"]["ID"]))
        if request.path == "catalog/services" and isinstance(body, dict):
            body = {name: sorted(tags) for name, tags in body.items()}
        headers = tuple(name for name in _HEADERS if name in response.headers and response.status in (200, 404))
        return Outcome(response.status, body, headers)

    def _normalize(self, value: Any) -> Any:
        if isinstance(value, str):
            for text, placeholder in self._placeholders.items():
                value = value.replace(text, placeholder)
            return re.sub(r"(current modify index) \d+ != \d+", r"\1", value).strip()
        if isinstance(value, list):
            return [self._normalize(item) for item in value]
        if not isinstance(value, dict):
            return value
        fields: dict[str, Any] = {name: "" if name in _OPAQUE_FIELDS else item for name, item in value.items()}
        if fields.get("Node") == self.server_name and "Address" in fields:
            # The server's own node has a random ID and the metadata of its gossip protocol.
            fields = {name: item for name, item in fields.items() if name == "Node" or name.startswith("Service")}
        if fields.get("Node") == self.name and "CheckID" in fields:
            fields.pop("ModifyIndex", None)  # Consul's anti-entropy rewrites an agent's checks at random times.
        for name in fields.keys() & {"Tags", "ServiceTags"}:
            fields[name] = fields[name] or []  # Consul has null instead in the results of transactions.
        for name in ("CreateIndex", "ModifyIndex"):
            if name in fields:
                fields[name] = self._steps_by_index.setdefault(fields[name], self.step)
        return {name: self._normalize(item) for name, item in fields.items()}


class Comparison:
    """Runs requests on both servers, and collects the differences that are not in `DIFFERENCES`."""

    def __init__(self, reference: Side, quorate: Side) -> None:
        self.sides = reference, quorate
        self.mismatches: list[str] = []
        self.writes: list[Request] = []

    def send(self, request: Request) -> None:
        self._compare(request, [side.call(request) for side in self.sides])

    def write(self, request: Request, blocked: Request, state: Sequence[str]) -> None:
        """Send a write while the read `blocked` is parked, and then compare the paths in `state`."""
        self.writes.append(request)
        for side in self.sides:
            side.step = len(self.writes)
        responses, woken = zip(*(side.write_while_blocked(request, blocked) for side in self.sides), strict=True)
        self._compare(request, responses)
        if woken == (False, True) and not self._may_wake_early(request, blocked):
            self.mismatches.append(f"{request} woke {blocked} only on Quorate")
        for path in state:
            self.send(get(path))

    def check(self) -> None:
        """Fail the test if any responses have differed."""
        if self.mismatches:
            pytest.fail("\n".join(map(str, [*self.writes[-8:], "", *self.mismatches])), pytrace=False)

    def _may_wake_early(self, write: Request, read: Request) -> bool:
        """Return whether Quorate's index for `read` is coarser than Consul's.

        Listings depend on the nodes, by whose fields they can be filtered. Unknown services and nodes share one index.
        Tokens and roles depend on the policies and roles whose names they show.
        """
        if write.path.startswith(("acl/policy", "acl/role")) and read.path.startswith(("acl/role", "acl/token")):
            return True
        if not write.path.startswith(("catalog/", "agent/", "txn")) or not read.path.startswith(
            ("catalog/", "health/")
        ):
            return False
        is_listing = read.path.startswith(("catalog/services", "health/state/", "health/checks/"))
        return (is_listing and write.path in ("catalog/register", "txn")) or not self.sides[0].call(read).body

    def _compare(self, request: Request, responses: Sequence[Response]) -> None:
        expected, actual = (side.outcome(request, r) for side, r in zip(self.sides, responses, strict=True))
        if expected != actual and not any(applies(request, expected, actual) for applies in DIFFERENCES.values()):
            self.mismatches.append(f"{request}: {_describe(vars(expected), vars(actual))}")


def _describe(expected: Any, actual: Any, path: str = "") -> str:
    """Return the places where two JSON values differ."""
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        expected, actual = dict(enumerate(expected)), dict(enumerate(actual))
    if not (isinstance(expected, dict) and isinstance(actual, dict)):
        return f"\n    {path}: Consul {json.dumps(expected)[:400]}, Quorate {json.dumps(actual)[:400]}"
    pairs = {name: (expected.get(name, "<absent>"), actual.get(name, "<absent>")) for name in expected | actual}
    return "".join(_describe(*pair, f"{path}/{name}") for name, pair in pairs.items() if pair[0] != pair[1])
