"""Generates random requests for the differential test.

A request names values that differ between servers with placeholders: `$AGENT` is the agent's node name, `$S3` is the ID
of the fourth session that was created, `$INDEX(key)` is the current ModifyIndex of a key, and `$ID(name)` is the ID of
an ACL policy or role. `$ROW(kind node id)` is the current ModifyIndex of a node, service or check.
"""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass, replace
from random import Random
from typing import Any

KEYS = ("a", "a/", "a/b", "a/b/c", "ab", "b", "b/%C3%A9")
PREFIXES = ("", "a", "a/", "a/b", "b", "z")
NODES = ("n1", "n2")
SERVICES = ("web", "db")
SERVICE_IDS = ("web", "web-2", "db")
CHECK_IDS = ("c1", "c2", "c3")
STATUSES = ("passing", "passing", "warning", "critical")
TAGS = {"web": ["v1"], "web-2": None, "db": ["v1", "v2"]}
"""The tags of each instance. They change only on one without checks, because Consul's checks keep outdated tags."""
UNKNOWN_ID = "00000000-1111-2222-3333-444444444444"
POLICIES = ("p1", "p2")
ROLES = ("r1", "r2")
TOKENS = {f"aaaaaaaa-0000-0000-0000-00000000000{n}": f"bbbbbbbb-0000-0000-0000-00000000000{n}" for n in (1, 2)}
"""Maps accessor IDs to secrets."""
MANAGEMENT_SECRET = "cccccccc-0000-0000-0000-000000000000"


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    body: str | None = None
    token: str | None = None
    """The secret to send in place of the management token's. An empty one makes the request anonymous."""

    def __str__(self) -> str:
        return f"{self.method} {self.path} {(self.body or '')[:600]}" + (
            "" if self.token is None else f" as {self.token!r}"
        )


def get(path: str) -> Request:
    return Request("GET", path)


def put(path: str, body: object = None) -> Request:
    return Request("PUT", path, body if body is None or isinstance(body, str) else json.dumps(body))


def catalog_operation(kind: str, verb: str, node: str, id_: str = "", **fields: Any) -> dict[str, Any]:
    """Return an operation of a transaction on a Node, Service or Check. The instance `web-2` belongs to `web`."""
    if kind == "Service":
        return {kind: {"Verb": verb, "Node": node, kind: {"ID": id_, "Service": id_.partition("-")[0], **fields}}}
    return {kind: {"Verb": verb, kind: {"Node": node, **({"CheckID": id_} if kind == "Check" else {}), **fields}}}


class RequestGenerator:
    """Makes reads and writes over a few names, so that they often collide."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.sessions = 0
        """The number of sessions that were created so far. The caller updates it."""

    def _some(self, **fields: Any) -> dict[str, Any]:
        """Return a random subset of the fields, each with one of its possible values."""
        return {name: self.random.choice(values) for name, values in fields.items() if self.random.random() < 0.5}

    def _session(self) -> str:
        if not self.sessions or self.random.random() < 0.05:
            return UNKNOWN_ID
        return f"$S{self.random.randrange(max(0, self.sessions - 3), self.sessions)}"

    def _index(self, key: str) -> str:
        return self.random.choice(["0", "999999", f"$INDEX({key})", f"$INDEX({key})"])

    def kv_read(self) -> Request:
        key, prefix = self.random.choice(KEYS), self.random.choice(PREFIXES)
        paths = [key, f"{key}?raw", f"{key}?consistent", f"{key}?stale&dc=dc1", f"{prefix}?recurse", f"{prefix}?keys"]
        return get("kv/" + self.random.choice([*paths, f"{prefix}?keys&separator=/", f"{prefix}?keys&separator=b"]))

    def kv_write(self) -> Request:
        choose = self.random.choice
        key = choose(KEYS)
        if self.random.random() < 0.2:
            return Request("DELETE", "kv/" + choose([key, f"{key}?cas={self._index(key)}", f"{key}?recurse"]))
        session = self._session()
        query = choose(
            ["", f"cas={self._index(key)}", f"acquire={session}", f"acquire={session}", f"release={session}"]
        )
        flags = choose(["", "", "&flags=7", f"&flags={2**64 - 1}"])
        return put(f"kv/{key}?{query}{flags}", choose(["", "x", "y"]))

    def transaction(self) -> Request:
        verbs = ["set", "set", "set", "cas", "lock", "unlock", "get", "get-tree", "delete", "delete-tree", "delete-cas"]
        verbs += ["check-index", "check-session", "check-not-exists"]
        operations = []
        for _ in range(self.random.choice([1, 1, 2, 3])):
            verb, key = self.random.choice(verbs), self.random.choice(KEYS[:-1])
            operation = {"Verb": verb, "Key": key, **self._some(Flags=[7], Value=[base64.b64encode(b"x").decode()])}
            if verb in ("lock", "unlock", "check-session"):
                operation["Session"] = self._session()
            if verb in ("cas", "delete-cas", "check-index"):
                operation["Index"] = f"<{self._index(key)}>"
            operations.append({"KV": operation})
        return put("txn", json.dumps(operations).replace('"<', "").replace('>"', ""))

    def session_read(self) -> Request:
        node = self.random.choice(["$AGENT", *NODES])
        return get("session/" + self.random.choice(["list", f"info/{self._session()}", f"node/{node}"]))

    def session_write(self) -> Request:
        if self.random.random() < 0.45:
            return put(f"session/{self.random.choice(['destroy', 'destroy', 'renew'])}/{self._session()}")
        # The durations are either zero or longer than a run, so that no outcome depends on timing.
        body = self._some(Name=["s"], TTL=["600s", "1h"], Behavior=["release", "delete"])
        body["LockDelay"] = self.random.choice(["0s", "0s", "0s", "60s"])
        if self.random.random() < 0.4:
            # Consul 1.7 adds serfHealth to a list in `Checks` that is not empty, although its documentation does not.
            options: list[dict[str, Any]] = [{"Checks": []}, {"NodeChecks": [self.random.choice(CHECK_IDS)]}]
            checks = self.random.choice(options)
            body |= {"Node": self.random.choice(NODES), **checks}
        return put("session/create", body)

    def catalog_read(self) -> Request:
        choose = self.random.choice
        node, service = choose(NODES), choose(SERVICES)
        query = choose(["", "", "?tag=v1", "?tag=v1&tag=v2", "?node-meta=rack:1"])
        paths = ["catalog/nodes", "catalog/nodes?node-meta=rack:1", "catalog/services", "catalog/datacenters"]
        paths += [f"catalog/node/{node}", f"catalog/service/{service}{query}", f"health/service/{service}{query}"]
        paths += [f"health/service/{service}?passing", f"health/node/{node}", f"health/checks/{service}"]
        return get(choose([*paths, f"health/state/{choose(['any', *STATUSES])}"]))

    def _service_fields(self, service_id: str) -> dict[str, Any]:
        weights = [{"Passing": 3, "Warning": 2}]
        fields = self._some(Port=[80, 81], Address=["10.1.0.1"], Meta=[{"k": "v"}], Weights=weights)
        return {"Tags": TAGS[service_id], **fields}

    def catalog_write(self) -> Request:
        choose = self.random.choice
        node, service_id, check_id = choose(NODES), choose(SERVICE_IDS), choose(CHECK_IDS)
        if self.random.random() < 0.2:
            part = choose([{}, {"ServiceID": service_id}, {"ServiceID": service_id}, {"CheckID": check_id}])
            return put("catalog/deregister", {"Node": node, **part})
        service = {"ID": service_id, "Service": service_id.partition("-")[0], **self._service_fields(service_id)}
        if service_id == "web-2":
            service["Tags"] = choose(list(TAGS.values()))
        check = {"CheckID": check_id, "Name": "check", "Status": choose(STATUSES), **self._some(Output=["out"])}
        if check_id != "c1":
            check["ServiceID"] = {"c2": "web", "c3": "db"}[check_id]
        body = self._some(Service=[service], Check=[check], NodeMeta=[{"rack": "1"}], SkipNodeUpdate=[True])
        return put("catalog/register", {"Node": node, "Address": choose(["10.0.0.1"] * 3 + ["10.0.0.2"]), **body})

    def catalog_transaction(self) -> Request:
        choose = self.random.choice
        node, service_id, check_id = choose(NODES), choose(SERVICE_IDS), choose(CHECK_IDS)
        owner = {"c1": "", "c2": "web", "c3": "db"}[check_id]
        rows: list[tuple[str, str, dict[str, Any]]] = [
            ("Node", node, {"Address": choose(["10.0.0.1", "10.0.0.2"])}),
            ("Service", service_id, self._service_fields(service_id)),
            ("Check", check_id, {"Name": "check", "Status": choose(STATUSES), "ServiceID": owner}),
        ]
        operations = []
        for kind, id_, fields in [row for row in rows if self.random.random() < 0.5] or rows:
            verb = choose(["set", "set", "set", "cas", "get", "delete", "delete-cas"])
            if verb.endswith("cas"):
                fields["ModifyIndex"] = choose([0, 999999, *2 * [f"<$ROW({kind} {node} {id_})>"]])
            # Consul 1.7 reports success for these even if the node or the instance is missing.
            if (kind, verb) in (("Service", "set"), ("Service", "cas"), ("Check", "cas")):
                operations.append(catalog_operation("Node", "set", node, Address="10.0.0.1"))
                if kind == "Check" and owner:
                    operations.append(catalog_operation("Service", "set", node, owner, Tags=TAGS[owner]))
            operations.append(catalog_operation(kind, verb, node, id_, **fields))
        return put("txn", json.dumps(operations).replace('"<', "").replace('>"', ""))

    def local_read(self) -> Request:
        return get("agent/" + self.random.choice(["services", "checks", f"service/{self.random.choice(SERVICE_IDS)}"]))

    def health_read(self) -> Request:
        return get(f"health/service/{self.random.choice(SERVICES)}{self.random.choice(['', '?passing'])}")

    def agent_write(self) -> Request:
        choose = self.random.choice
        service_id = choose(SERVICE_IDS)
        check_id = choose([f"service:{service_id}", "own"])
        service = {"ID": service_id, "Name": service_id.partition("-")[0], **self._service_fields(service_id)}
        registration = put("agent/service/register", {**service, "Check": {"TTL": "1h"}})
        requests = [
            registration,
            registration,
            put(f"agent/service/deregister/{service_id}"),
            put(f"agent/service/maintenance/{service_id}?enable={choose(['true', 'false'])}&reason=why"),
            put("agent/check/register", {"Name": "own", "TTL": "1h", "Notes": "notes"}),
            put("agent/check/deregister/own"),
            put(f"agent/check/{choose(['pass', 'warn', 'fail'])}/{check_id}?note=note"),
            put(f"agent/check/update/{check_id}", {"Status": choose(STATUSES), "Output": "out"}),
        ]
        return choose(requests)

    def restricted(self, request: Request) -> Request:
        """Return the request with a random token, which may be the anonymous one or may not exist."""
        if request.path == "txn" and re.search('"(get|check-not-exists)"', request.body or ""):
            return request  # Quorate requires read access for both. Consul 1.7 requires none and write access.
        return replace(request, token=self.random.choice([None, None, "", *3 * list(TOKENS.values())]))

    def rules(self) -> str:
        """Return the text of a random policy, in HCL or JSON."""
        names = {"key": KEYS[:-1], "node": NODES, "service": SERVICES, "session": NODES}
        rules: dict[str, Any] = {}
        for resource, exact in names.items():
            prefixes = [prefix for prefix in ("", exact[0][:2], "a/") if prefix != "a/" or resource == "key"]
            for kind, name in [*((resource, name) for name in exact), *((f"{resource}_prefix", p) for p in prefixes)]:
                if self.random.random() < (0.25 if name else 0.8):
                    access = self.random.choice(["deny", "read", "write", "write"])
                    rules.setdefault(kind, {})[name] = {"policy": access}
        acl = self._some(acl=["read", "write"])
        if self.random.random() < 0.7:
            return json.dumps(rules | acl)
        lines = [
            f'{kind} "{name}" {{ policy = "{rule["policy"]}" }}' for kind in rules for name, rule in rules[kind].items()
        ]
        return "\n".join([*lines, *(f'acl = "{access}"' for access in acl.values())])

    def acl_read(self) -> Request:
        choose = self.random.choice
        policy, role = choose(POLICIES), choose(ROLES)
        paths = ["policies", f"policy/$ID({policy})", "roles", f"roles?policy=$ID({policy})", f"role/$ID({role})"]
        paths += [f"role/name/{role}", "tokens", f"tokens?policy=$ID({policy})", f"tokens?role=$ID({role})"]
        return get("acl/" + choose([*paths, "token/self", f"token/{choose(list(TOKENS))}"]))

    def acl_write(self) -> Request:
        choose = self.random.choice
        policy, role, accessor = choose(POLICIES), choose(ROLES), choose(list(TOKENS))
        if self.random.random() < 0.15:
            return Request(
                "DELETE", "acl/" + choose([f"policy/$ID({policy})", f"role/$ID({role})", f"token/{accessor}"])
            )
        links = self._some(
            Description=["text"],
            Policies=[[{"Name": policy}], [{"ID": f"$ID({policy})"}], [{"Name": name} for name in POLICIES]],
            ServiceIdentities=[[], [{"ServiceName": "web"}], [{"ServiceName": "db", "Datacenters": ["dc2"]}]],
        )
        scope = self._some(Datacenters=[["dc1"], ["dc2"]])
        token = {"AccessorID": accessor, "SecretID": TOKENS[accessor], **links, **self._some(Roles=[[{"Name": role}]])}
        requests = [
            put(choose(["acl/policy", f"acl/policy/$ID({policy})"]), {"Name": policy, "Rules": self.rules(), **scope}),
            put(choose(["acl/role", f"acl/role/$ID({role})"]), {"Name": role, **links}),
            put(choose(["acl/token", f"acl/token/{accessor}"]), token),
        ]
        return choose(requests)


MALFORMED = [
    get("kv/"),
    get("kv/a?stale&consistent"),
    get("kv/a?index=x"),
    get("kv/a?index=1&wait=x"),
    get("kv/a?dc=other"),
    get("no/such/endpoint"),
    put("kv/", "x"),
    put("kv/a?cas=x", "x"),
    put("kv/a?flags=-1", "x"),
    put(f"kv/a?flags={2**64}", "x"),
    put(f"kv/a?cas=0&acquire={UNKNOWN_ID}", "x"),
    put(f"kv/a?acquire={UNKNOWN_ID}", "x"),
    put("kv/a", "x" * (512 * 1024 + 1)),
    Request("POST", "kv/a", "x"),
    Request("DELETE", "kv/"),
    Request("DELETE", "kv/a?recurse&cas=1"),
    get("txn"),
    put("txn", "{"),
    put("txn", {}),
    put("txn", []),
    put("txn", [{"KV": {"Verb": "frob", "Key": "a"}}]),
    put("txn", [{"KV": {"Verb": "set", "Key": ""}}]),
    put("txn", [{"KV": {"Verb": "set", "Key": "a", "Value": "not base64"}}]),
    put("txn", [{"KV": {"Verb": "get", "Key": "a"}}] * 129),
    get("session/create"),
    get("session/info/"),
    get("session/node/"),
    put("session/create", "{"),
    put("session/create", {"TTL": "1s"}),
    put("session/create", {"TTL": "25h"}),
    put("session/create", {"TTL": "x"}),
    put("session/create", {"LockDelay": "x"}),
    put("session/create", {"Behavior": "x"}),
    put("session/create", {"Node": "missing"}),
    put("session/create", {"Checks": ["missing"]}),
    put("session/destroy/"),
    put("session/renew/"),
    put(f"session/renew/{UNKNOWN_ID}"),
    get("catalog/service/"),
    get("catalog/node/"),
    get("health/node/"),
    get("health/checks/"),
    get("health/service/"),
    get("health/service/web?passing=x"),
    get("health/state/"),
    put("catalog/register", "{"),
    put("catalog/register", {}),
    put("catalog/register", {"Node": "n1"}),
    put("catalog/register", {"Node": 1, "Address": "10.0.0.1"}),
    put("catalog/register", {"Node": "n1", "Address": "10.0.0.1", "Service": {"ID": "x"}}),
    put("catalog/deregister", {}),
    put("agent/service/register", "{"),
    put("agent/service/register", {}),
    put("agent/service/register", {"Name": "x", "Port": "x"}),
    put("agent/service/register", {"Name": "x", "Check": {"HTTP": "http://127.0.0.1:1/"}}),
    put("agent/service/register", {"Name": "x", "Check": {"TTL": "1h", "Status": "x"}}),
    put("agent/service/register", {"Name": "x", "Weights": {"Passing": 0}}),
    put("agent/service/maintenance/x"),
    put("agent/maintenance?enable=x"),
    put("agent/check/register", {"TTL": "1h"}),
    put("agent/check/register", {"Name": "x"}),
    put("agent/check/register", {"Name": "x", "TTL": "1h", "ServiceID": "missing"}),
    put("agent/check/update/x", {"Status": "x"}),
]
