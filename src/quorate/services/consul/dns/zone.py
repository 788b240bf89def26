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

import ipaddress
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple, TypeAlias

import dns.exception
import dns.name
import dns.reversename
import dns.rrset
from dns.name import Name
from dns.rcode import Rcode
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.CNAME import CNAME
from dns.rdtypes.ANY.NS import NS
from dns.rdtypes.ANY.PTR import PTR
from dns.rdtypes.ANY.SOA import SOA
from dns.rdtypes.ANY.TXT import TXT
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV
from dns.rrset import RRset

from quorate.common.runtime.steps import Steps
from quorate.services.api import Group
from quorate.services.consul.authorizer import Authorizer, Resource
from quorate.services.consul.dns.messages import RECORD_WORK, Answer, Resolution
from quorate.services.consul.dns_settings import DnsSettings
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Node, Service
from quorate.services.consul.store.state import State

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

MAX_CNAME_DEPTH: Final = 3
MAX_NAME_SERVERS: Final = 3
MAX_TXT_BYTES: Final = 60_000
"""A longer text might not fit into any DNS message."""
_KINDS: Final = ("service", "node", "addr")
_REVERSE_DOMAINS: Final = (dns.reversename.ipv4_reverse_domain, dns.reversename.ipv6_reverse_domain)
_ROW_WORK: Final = 2


class _HealthyInstance(NamedTuple):
    """A service instance without a critical check."""

    node: Node
    service: Service
    is_passing: bool


def find_domain(name: Name, settings: DnsSettings) -> Name | None:
    """Return the longest of the configured domains that contains `name`, if there is one."""
    return next(filter(name.is_subdomain, _parse_domains(settings.domains)), None)


def is_reverse_lookup(name: Name, type_: RdataType) -> bool:
    return type_ in (RdataType.PTR, RdataType.ANY) and any(map(name.is_subdomain, _REVERSE_DOMAINS))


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
            answers = None if target is None else [Answer(_record(name, 0, PTR(IN, RdataType.PTR, target)))]
        else:
            return Resolution(Rcode.REFUSED)
        if answers:
            return Resolution(Rcode.NOERROR, answers)
        return Resolution(Rcode.NXDOMAIN if answers is None else Rcode.NOERROR, authority=self._soa())

    def _subdomain(self, name: Name, domain: Name, type_: RdataType, limit: int) -> Steps[list[Answer] | None]:
        """Return the answers, or None if the name does not exist."""
        labels = [rows.fold_case(label.decode(errors="replace")) for label in name.labels[: -len(domain)]]
        kind, subject = _split(labels, self._datacenter)
        if not kind or any("\0" in label for label in subject):
            return None
        if not subject:
            return []
        if kind == "node":
            return (yield from self._node(name, type_, ".".join(subject), limit))
        if kind == "addr":
            try:
                address = ipaddress.ip_address(bytes.fromhex(".".join(subject)))
            except ValueError:
                return None
            return (yield from self._host(name, type_, str(address), self._settings.node_ttl_s))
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
                answers.append(Answer(_record(name, ttl_s, TXT(IN, RdataType.TXT, strings))))
                if len(answers) >= limit:
                    break
                yield RECORD_WORK
        return answers

    def _host(self, name: Name, type_: RdataType, host: str, ttl_s: int) -> Steps[list[Answer]]:
        """Return the address record for an IP address, or the CNAME record for a host name."""
        if (address := _parse_ip(host)) is not None:
            record = _address_record(name, ttl_s, address)
            return [Answer(record)] if type_ in (record.rdtype, RdataType.ANY) else []
        if (target := _parse_name(host)) is None:
            return []
        answers = [Answer(_record(name, ttl_s, CNAME(IN, RdataType.CNAME, target)))]
        domain = find_domain(target, self._settings)
        if domain is not None and target != name and self._cname_depth < MAX_CNAME_DEPTH:
            self._cname_depth += 1
            answers += (yield from self._subdomain(target, domain, type_, MAX_NAME_SERVERS)) or ()
        return answers

    def _service(
        self, name: Name, type_: RdataType, service: str, tag: str, limit: int, ttl_s: int
    ) -> Steps[list[Answer] | None]:
        answers: dict[object, Answer] = {}
        exists, alias = False, ""
        tags = {tag} if tag else set()
        for each in self._shuffled_instances(service):
            instance = None if each is None else (yield from self._if_healthy(each, tags))
            yield RECORD_WORK
            if instance is None:
                continue
            exists = True
            host = _host_of(instance.node, instance.service, type_)
            if type_ == RdataType.SRV:
                if (answer := self._srv(name, instance, ttl_s)) is not None:
                    answers[answer.record[0]] = answer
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
            target = _parse_name(host)
        elif (
            service.address
            or host != _host_of(node, None, _type_of(address))
            or (target := self._name_of(node.name, "node")) is None
        ):
            target = self._name_of(address.packed.hex(), "addr")
        if target is None or not 0 <= service.port <= 0xFFFF:
            return None
        weight = service.passing_weight if is_passing else service.warning_weight
        record = _record(name, ttl_s, SRV(IN, RdataType.SRV, 1, max(0, min(weight, 0xFFFF)), service.port, target))
        return Answer(record, [] if address is None else [_address_record(target, ttl_s, address)])

    def _shuffled_instances(self, name: str) -> Iterator[Service | None]:
        """Yield a service's instances in random order, and None for each that was deleted since the first step."""
        keys = rows.keys_under(self._state.table, rows.make_key(rows.SERVICES_BY_NAME, name))
        while keys:
            position = self._group.random.randrange(0, len(keys))
            keys[position], keys[-1] = keys[-1], keys[position]
            reference = self._state.get(keys.pop())
            row = None if reference is None else self._state.get(reference[1])
            yield None if row is None else rows.decode_service(row[1])

    def _if_healthy(self, service: Service, tags: set[str]) -> Steps[_HealthyInstance | None]:
        node = rows.get_node(self._state, service.node)
        if node is None or not self._can_see(service) or not rows.has_tags(service, tags):
            return None
        is_passing = True
        for owner in ("", service.id):
            for check in rows.scan_checks(self._state, node.name, owner):
                if check.status == rows.CRITICAL or (check.status == rows.WARNING and self._settings.only_passing):
                    return None
                is_passing &= check.status != rows.WARNING
                yield _ROW_WORK
        # A deregistration between two steps would otherwise look like an instance without checks.
        exists = self._state.get(rows.service_key(service.node, service.id)) is not None
        return _HealthyInstance(node, service, is_passing) if exists else None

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
            Answer(_record(domain, ttl_s, NS(IN, RdataType.NS, server.record[0].target)), server.additional)
            for server in servers or ()
        ]

    def _reverse(self, name: Name) -> Steps[Name | None]:
        """Return the name of a node, or else of a service, that has the address of a reverse lookup."""
        try:
            address = ipaddress.ip_address(dns.reversename.to_address(name))
        except dns.exception.DNSException, ValueError:
            return None
        for prefix in (rows.NODE_PREFIX, rows.SERVICE_PREFIX):
            for key, _, data in self._state.scan(prefix):
                if (target := self._name_if_at(key, data, address)) is not None:
                    return target
                yield _ROW_WORK
        return None

    def _name_if_at(self, key: bytes, data: bytes, address: IpAddress) -> Name | None:
        if key.startswith(rows.NODE_PREFIX):
            node = rows.decode_node(data)
            is_match = _is_same(node.address, address) and self._can_read("node", node.name)
            return self._name_of(node.name, "node") if is_match else None
        service = rows.decode_service(data)
        is_match = _is_same(service.address, address) and self._can_see(service)
        return self._name_of(service.name, "service") if is_match else None

    def _name_of(self, subject: str, kind: str) -> Name | None:
        return _parse_name(f"{subject}.{kind}.{self._datacenter}", self._domain)

    def _soa(self) -> RRset:
        serial = self._group.wall_ms() // 1000 & 0xFFFFFFFF
        server, mailbox = Name([b"ns", *self._domain.labels]), Name([b"hostmaster", *self._domain.labels])
        return _record(self._domain, 0, SOA(IN, RdataType.SOA, server, mailbox, serial, 3600, 600, 86400, 0))


@lru_cache(maxsize=64)
def _parse_domains(domains: tuple[str, ...]) -> list[Name]:
    """Return the domains as names, with the longest first."""
    return sorted((dns.name.from_text(domain.lower()) for domain in domains), key=len, reverse=True)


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


def _type_of(address: IpAddress) -> RdataType:
    return RdataType.A if address.version == 4 else RdataType.AAAA


def _parse_ip(host: str) -> IpAddress | None:
    try:
        return ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None


def _is_same(host: str, address: IpAddress) -> bool:
    return host == str(address) if address.version == 4 else ":" in host and _parse_ip(host) == address


def _parse_name(host: str, domain: Name = dns.name.root) -> Name | None:
    """Return `host` as a name in `domain`, or None if DNS cannot represent it."""
    try:
        return Name([*host.removesuffix(".").encode().split(b"."), *domain.labels])
    except dns.exception.DNSException:
        return None


def _address_record(name: Name, ttl_s: int, address: IpAddress) -> RRset:
    if address.version == 4:
        return _record(name, ttl_s, A(IN, RdataType.A, str(address)))
    return _record(name, ttl_s, AAAA(IN, RdataType.AAAA, str(address)))


def _record(name: Name, ttl_s: int, data: Rdata) -> RRset:
    return dns.rrset.from_rdata(name, ttl_s, data)
