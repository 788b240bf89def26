"""Tests the encoding of DNS names and responses against dnspython."""

from __future__ import annotations

import dns.exception
import dns.message
import dns.name
import dns.rdata
import dns.rrset
from dns.rcode import Rcode
from dns.rdatatype import RdataType
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.steps import run_to_completion
from quorate.services.consul.dns import messages
from quorate.services.consul.dns.messages import Answer, Record, Resolution

LABELS = st.sampled_from(["a", "A", "b", "é", "x" * 61, "x" * 62, "x" * 63, "x" * 64, ""])
HOSTS = st.lists(LABELS, min_size=1, max_size=5).map(".".join)
NAMES = HOSTS.map(messages.parse_name).filter(bool)


@given(HOSTS | st.integers(58, 64).map(lambda size: ("x" * 63 + ".") * 3 + "x" * size))
def test_host_is_parsed_as_by_dnspython(host: str) -> None:
    try:
        expected = dns.name.Name([*host.removesuffix(".").encode().split(b"."), b""]).to_wire()
    except dns.exception.DNSException:
        expected = None
    assert messages.parse_name(host) == expected


@given(st.lists(st.sampled_from([b"\0", b"\1a", b"\x3f" + b"a" * 63, b"\x3e" + b"a" * 62, b"\xc0\0", b"\x40"])))
def test_question_is_accepted_as_by_dnspython(parts: list[bytes]) -> None:
    name = b"".join(parts) + b"\0"
    try:
        is_valid = dns.name.from_wire(name, 0)[1] == len(name)
    except dns.exception.DNSException:
        is_valid = False
    query = messages.decode_query(messages.HEADER.pack(1, 0, 1, 0, 0, 0) + name + b"\0\1\0\1", True, 512)
    assert query is None or (query.error, query.name) == ((Rcode.NOERROR, name) if is_valid else (Rcode.FORMERR, b"\0"))


@given(st.lists(st.tuples(NAMES, NAMES, st.booleans()), max_size=12), st.integers(512, 900))
def test_response_has_the_bytes_of_dnspython(triples: list[tuple[bytes, bytes, bool]], max_bytes: int) -> None:
    request = dns.message.make_query("a.B", "ANY", use_edns=0, payload=max_bytes, id=1)
    records = [
        Record(name, RdataType.CNAME, 5, targets=(target,))
        if is_alias
        else Record(name, RdataType.SRV, 5, bytes(6) + target)
        for name, target, is_alias in triples
    ]
    query = messages.decode_query(request.to_wire(), False, 4096)
    assert query is not None
    wire = run_to_completion(
        messages.encode_response(query, Resolution(Rcode.NOERROR, list(map(Answer, records))), False)
    )
    expected = dns.message.make_response(request, our_payload=max_bytes)
    expected.flags = dns.message.from_wire(wire).flags
    for record in records:
        data = b"".join(record.targets) + record.data
        rdata = dns.rdata.from_wire("IN", record.type, data, 0, len(data))
        expected.answer.append(dns.rrset.from_rdata(dns.name.from_wire(record.name, 0)[0], 5, rdata))
        if len(expected.to_wire(max_size=65_535)) > max_bytes:
            expected.answer.pop()
            break
    assert wire == expected.to_wire()
