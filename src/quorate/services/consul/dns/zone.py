"""Answers DNS questions about the `consul.` domain, and reverse lookups, from this node's copy of the catalog.

    NODE.node[.DC].consul              A, AAAA, CNAME, TXT
    [TAG.]NAME.service[.DC].consul     A, AAAA, CNAME, SRV
    _NAME._TAG[.service][.DC].consul   the same (RFC 2782); the tag `tcp` matches every instance
    HEX.addr[.DC].consul               A, AAAA; the target of an SRV record whose instance has its own address
    consul                             SOA, NS

The settings can replace `consul` and add a second domain. `.DC` may be written `[.default.ns][.default.ap][.DC.dc]`.

The parents of these forms, such as `service.consul`, exist without records. Consul answers NXDOMAIN for them, which
tells a resolver that asks for one label at a time (RFC 9156) that no name below them exists either.

Reads are stale, so DNS works without a leader. A lookup visits a service's instances in random order, in steps, and
stops when it has enough. Its cost therefore depends on the size of the response more than on that of the service.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from functools import lru_cache
from socket import AF_INET, AF_INET6, inet_ntop, inet_pton
from typing import Final, NamedTuple

import dns.exception
import dns.name
import dns.reversename
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from quorate.common.runtime.steps import Steps
from quorate.services.api import Group
from quorate.services.consul.authorizer import Authorizer, Resource
from quorate.services.consul.dns.messages import RECORD_WORK, Answer, Name, Record, Resolution, parse_name, suffixes
from quorate.services.consul.dns_settings import DnsSettings
from quorate.services.consul.store import catalog_index
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Node, Service
from quorate.services.consul.store.state import State

MAX_CNAME_DEPTH: Final = 3
MAX_NAME_SERVERS: Final = 3
MAX_TXT_BYTES: Final = 60_000
"""A longer text might not fit into any DNS message."""
_KINDS: Final = ("service", "node", "addr")
_REVERSE_DOMAINS: Final = (parse_name("in-addr.arpa"), parse_name("ip6.arpa"))
_SRV_FIELDS: Final = struct.Struct(">3H")
"""The priority, weight and port that precede the target."""
_ROW_WORK: Final = 2


class _HealthyInstance(NamedTuple):
    """A service instance without a critical check."""

    node: Node
    service: Service
    is_passing: bool


def find_domain(name: Name, settings: DnsSettings) -> Name | None:
    """Return the longest of the configured domains that contains `name`, if there is one."""
    return next(filter(_parse_domains(settings.domains).__contains__, suffixes(name.lower())), None)


def is_reverse_lookup(name: Name, type_: RdataType) -> bool:
    return type_ in (RdataType.PTR, RdataType.ANY) and any(map(_REVERSE_DOMAINS.__contains__, suffixes(name.lower())))


class Lookup:
    """Resolves one query against the catalog. Names that `authorizer` may not read do not exist."""

    def __init__(
        self, state: State, group: Group, datacenter: str, settings: DnsSettings, authorizer: Authorizer
    ) -> None:
        self._state = state
        self._group = group
        self._datacenter = datacenter.lower()
        self._authorizer = authorizer
        self._settings = settings
        self._domain = _parse_domains((settings.domain,))[0]
        """The domain of the names in the response. It is that of the question, except in a reverse lookup."""
        self._cname_depth = 0

    def resolve(self, name: Name, type_: RdataType, limit: int) -> Steps[Resolution]:
        """Answer a question with at most `limit` answers."""
        answers: list[Answer] | None
        if (domain := find_domain(name, self._settings)) is not None:
            self._domain = domain
            is_apex = len(name) == len(domain)
            answers = yield from (self._apex(type_) if is_apex else self._subdomain(name, domain, type_, limit))
        elif is_reverse_lookup(name, type_):
            target = yield from self._reverse(name)
            answers = None if target is None else [Answer(Record(name, RdataType.PTR, 0, targets=(target,)))]
        else:
            return Resolution(Rcode.REFUSED)
        if answers:
            return Resolution(Rcode.NOERROR, answers)
        return Resolution(Rcode.NXDOMAIN if answers is None else Rcode.NOERROR, authority=self._soa())

    def _subdomain(self, name: Name, domain: Name, type_: RdataType, limit: int) -> Steps[list[Answer] | None]:
        """Return the answers, or None if the name does not exist."""
        parents = [each for each in suffixes(name) if len(each) > len(domain)]
        labels = [rows.fold_case(each[1 : each[0] + 1].decode(errors="replace")) for each in parents]
        kind, subject = _split(labels, self._datacenter)
        if not kind or any("\0" in label for label in subject):
            return None
        if not subject:
            return []
        if kind == "node":
            return (yield from self._node(name, type_, ".".join(subject), limit))
        if kind == "addr":
            try:
                address = bytes.fromhex(".".join(subject))
                host = inet_ntop(AF_INET if len(address) == 4 else AF_INET6, address)
            except ValueError:
                return None
            return (yield from self._host(name, type_, host, self._settings.node_ttl_s))
        if _is_rfc2782(subject):
            service, tag = subject[0][1:], "" if subject[1] == "_tcp" else subject[1][1:]
        else:
            service, tag = subject[-1], ".".join(subject[:-1])
        if type_ != RdataType.SRV:
            limit = min(limit, self._settings.a_record_limit or limit)
        answers = yield from self._service(name, type_, service, tag, limit, self._settings.ttl_of_service(service))
        return [] if answers is None and len(subject) == 1 and service.startswith("_") else answers

    def _node(self, name: Name, type_: RdataType, node_name: str, limit: int) -> Steps[list[Answer] | None]:
        node = rows.get_node(self._state, node_name)
        if node is None or not self._can_read("node", node.name):
            return None
        ttl_s = self._settings.node_ttl_s
        answers = yield from self._host(name, type_, _host_of(node, None, type_), ttl_s)
        if type_ in (RdataType.TXT, RdataType.ANY):
            for key, value in (node.meta or {}).items():
                # The backtick is the escape character of RFC 1464.
                text = (value if key.startswith("rfc1035-") else f"{key}={value.replace('`', '``')}").encode()
                if len(text) > MAX_TXT_BYTES:
                    continue
                strings = [text[start : start + 255] for start in range(0, len(text) or 1, 255)]
                data = b"".join(b"%c%b" % (len(string), string) for string in strings)
                answers.append(Answer(Record(name, RdataType.TXT, ttl_s, data)))
                if len(answers) >= limit:
                    break
                yield RECORD_WORK
        return answers

    def _host(self, name: Name, type_: RdataType, host: str, ttl_s: int) -> Steps[list[Answer]]:
        """Return the address record for an IP address, or the CNAME record for a host name."""
        if (address := _parse_ip(host)) is not None:
            record = _address_record(name, ttl_s, address)
            return [Answer(record)] if type_ in (record.type, RdataType.ANY) else []
        if (target := parse_name(host)) is None:
            return []
        answers = [Answer(Record(name, RdataType.CNAME, ttl_s, targets=(target,)))]
        domain = find_domain(target, self._settings)
        if domain is not None and target.lower() != name.lower() and self._cname_depth < MAX_CNAME_DEPTH:
            self._cname_depth += 1
            answers += (yield from self._subdomain(target, domain, type_, MAX_NAME_SERVERS)) or ()
        return answers

    def _service(
        self, name: Name, type_: RdataType, service: str, tag: str, limit: int, ttl_s: int
    ) -> Steps[list[Answer] | None]:
        answers: dict[object, Answer] = {}
        exists, alias = False, ""
        tags = {tag} if tag else set()
        for key in self._shuffled_instances(service, tag):
            instance = yield from self._if_healthy(key, tags)
            yield RECORD_WORK
            if instance is None:
                continue
            exists = True
            host = _host_of(instance.node, instance.service, type_)
            if type_ == RdataType.SRV:
                if (answer := self._srv(name, instance, ttl_s)) is not None:
                    data = answer.record.data
                    answers[data[: _SRV_FIELDS.size], data[_SRV_FIELDS.size :].lower()] = answer
            elif (address := _parse_ip(host)) is None:
                alias = host
            elif type_ in (_type_of(address), RdataType.ANY):
                answers[address] = Answer(_address_record(name, ttl_s, address))
            if len(answers) == limit:
                break
        if alias and not answers:  # A name with a CNAME record must have no other record.
            return (yield from self._host(name, type_, alias, ttl_s))
        return list(answers.values()) if exists else None

    def _srv(self, name: Name, instance: _HealthyInstance, ttl_s: int) -> Answer | None:
        node, service, is_passing = instance
        host = service.address or node.address
        if (address := _parse_ip(host)) is None:
            target = parse_name(host)
        elif (
            service.address
            or host != _host_of(node, None, _type_of(address))
            or (target := self._name_of(node.name, "node")) is None
        ):
            target = self._name_of(address.hex(), "addr")
        if target is None or not 0 <= service.port <= 0xFFFF:
            return None
        weight = service.passing_weight if is_passing else service.warning_weight
        data = _SRV_FIELDS.pack(1, max(0, min(weight, 0xFFFF)), service.port) + target
        record = Record(name, RdataType.SRV, ttl_s, data)
        return Answer(record, None if address is None else _address_record(target, ttl_s, address))

    def _shuffled_instances(self, name: str, tag: str) -> Iterator[bytes]:
        """Yield the keys of a service's instances in random order. Skip those that are deleted meanwhile."""
        keys = catalog_index.instance_links(self._state, name, tag)
        while keys:
            position = self._group.random.randrange(0, len(keys))
            keys[position], keys[-1] = keys[-1], keys[position]
            if (link := self._state.get(keys.pop())) is not None:
                yield link[1]

    def _if_healthy(self, key: bytes, tags: set[str]) -> Steps[_HealthyInstance | None]:
        state = self._state
        service = rows.decode_service(rows.data_of(state, key))
        if not rows.has_tags(service.tags, tags) or not self._can_see(service):
            return None
        node, is_passing = rows.decode_node(rows.data_of(state, catalog_index.node_key_of(key))), True
        for row in filter(None, map(state.get, catalog_index.check_keys(state, key))):
            status = rows.decode_check(row[1]).status
            if status == rows.CRITICAL or (status == rows.WARNING and self._settings.only_passing):
                return None
            is_passing &= status != rows.WARNING
            yield _ROW_WORK
        # A deregistration between two steps would otherwise look like an instance without checks.
        return None if state.get(key) is None else _HealthyInstance(node, service, is_passing)

    def _can_read(self, resource: Resource, name: str) -> bool:
        return self._authorizer.allows(resource, name, "read")

    def _can_see(self, service: rows.Service) -> bool:
        return self._can_read("service", service.name) and self._can_read("node", service.node)

    def _apex(self, type_: RdataType) -> Steps[list[Answer]]:
        if type_ != RdataType.NS:
            return [Answer(self._soa())] if type_ in (RdataType.SOA, RdataType.ANY) else []
        domain, ttl_s = self._domain, self._settings.node_ttl_s
        servers = yield from self._service(domain, RdataType.SRV, rows.CONSUL_SERVICE, "", MAX_NAME_SERVERS, ttl_s)
        return [
            Answer(Record(domain, RdataType.NS, ttl_s, targets=(record.data[_SRV_FIELDS.size :],)), address)
            for record, address in servers or ()
        ]

    def _reverse(self, name: Name) -> Steps[Name | None]:
        """Return the name of a node, or else of a service, that has the address of a reverse lookup."""
        try:
            address = dns.reversename.to_address(dns.name.from_wire(name, 0)[0])
        except dns.exception.DNSException, ValueError:
            return None
        for key in catalog_index.find(self._state, catalog_index.ADDRESS, address):
            if (row := self._state.get(key)) is not None and (target := self._name_of_row(key, row[1])) is not None:
                return target
            yield _ROW_WORK
        return None

    def _name_of_row(self, key: bytes, data: bytes) -> Name | None:
        if key.startswith(rows.NODE_PREFIX):
            node = rows.decode_node(data)
            return self._name_of(node.name, "node") if self._can_read("node", node.name) else None
        service = rows.decode_service(data)
        return self._name_of(service.name, "service") if self._can_see(service) else None

    def _name_of(self, subject: str, kind: str) -> Name | None:
        return parse_name(f"{subject}.{kind}.{self._datacenter}", self._domain)

    def _soa(self) -> Record:
        data = struct.pack(">5I", self._group.wall_ms() // 1000 & 0xFFFFFFFF, 3600, 600, 86400, 0)
        return Record(
            self._domain, RdataType.SOA, 0, data, (b"\x02ns" + self._domain, b"\x0ahostmaster" + self._domain)
        )


@lru_cache(maxsize=64)
def _parse_domains(domains: tuple[str, ...]) -> list[Name]:
    return [dns.name.from_text(domain.lower()).to_digestable() for domain in domains]


def _split(labels: list[str], datacenter: str) -> tuple[str, list[str]]:
    """Return the kind of lookup and the labels before it. An unknown form or another datacenter has no kind."""
    scopes, count = {"dc": datacenter, "ap": "default", "ns": "default"}, len(labels)
    while labels and labels[-1] in scopes and labels[-2:-1] in ([], [scopes[labels[-1]]]):
        del scopes[labels[-1]]
        labels = labels[:-2]
    if len(labels) == count and labels[-1:] == [datacenter] and datacenter not in _KINDS:
        labels = labels[:-1]
    if labels and labels[-1] in _KINDS:
        return labels[-1], labels[:-1]
    if _is_rfc2782(labels):
        return "service", labels
    is_parent = not labels or (len(labels) == 1 and labels[0].startswith("_"))
    return "service" if is_parent else "", []


def _is_rfc2782(labels: list[str]) -> bool:
    return len(labels) == 2 and labels[0].startswith("_") and labels[1].startswith("_")


def _host_of(node: Node, service: Service | None, type_: RdataType) -> str:
    """Return the address of an instance or a node. A dual-stack host has a tagged address for each record type."""
    tag = "lan_ipv4" if type_ == RdataType.A else "lan_ipv6" if type_ == RdataType.AAAA else None
    if service is not None:
        tagged = (service.tagged_addresses or {}).get(tag) if tag else None
        if host := (tagged[0] if tagged else "") or service.address:
            return host
    return (tag and (node.tagged_addresses or {}).get(tag)) or node.address


def _type_of(address: bytes) -> RdataType:
    return RdataType.A if len(address) == 4 else RdataType.AAAA


def _parse_ip(host: str) -> bytes | None:
    text = host.partition("%")[0]
    try:
        return inet_pton(AF_INET6 if ":" in text else AF_INET, text)
    except OSError, ValueError:
        return None


def _address_record(name: Name, ttl_s: int, address: bytes) -> Record:
    return Record(name, _type_of(address), ttl_s, address)
