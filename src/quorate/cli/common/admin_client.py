"""Talk to a node's admin listener: its status, the members, changes, backups.

The admin listener speaks HTTP/1.1.  Someone who knows only a port for clients may give that
one instead: ZooKeeper's four-letter word `conf` tells where the admin listener is, and so
does a method of our own beside etcd's.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import h11
import msgspec

from quorate.cli.common.credentials import Access
from quorate.node.admin.legacy_status import from_legacy
from quorate.node.config.address import WILDCARD_HOSTS, Address, parse_address
from quorate.node.config.security import is_loopback
from quorate.security.principal import principal_of
from quorate.services.etcd.common.config import ADMIN_METHOD

MAX_ANSWER_BYTES = 8 << 20
_UNKNOWN_SIGNER = (18, 19, 20)
"""OpenSSL's codes."""
_HOST_MISMATCH = (62, 64)
"""OpenSSL's codes for a certificate that names another host or IP address."""
_PLAINTEXT_REPLY = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""OpenSSL's reasons for a reply that is not a TLS record.  They depend on its version."""
MAX_PROBLEM_BYTES = 1000
"""Of an answer that is no backup, to be shown."""


@dataclass(frozen=True, slots=True)
class Endpoints:
    """Where a command begins to look for its cluster, and as whom it asks there."""

    addresses: tuple[Address, ...]
    access: Access


class MemberStatus(msgspec.Struct, frozen=True):
    """One member as the answering node knows it.  `admin` is empty while the two have not met."""

    node: int
    peer: str
    admin: str | None = None
    connected: bool = False
    voter: bool = True
    resyncing: bool = False
    """It lost its data folder and votes again as soon as it has caught up."""
    leaving: bool = False
    """Removed, but some group has not followed yet."""
    incarnation: str | None = None
    """Of its data folder; empty while it has never come."""
    replaces: int | None = None
    """The member in whose place it is to vote; that leaves in the same step."""


class Membership(msgspec.Struct, frozen=True):
    """How far the decisions about the members are."""

    version: int = 0
    pending_groups: Mapping[str, int] = {}
    """Groups that have not followed to `version`, and which version they have."""
    cluster_id: str | None = None


class Members(msgspec.Struct, frozen=True):
    """`GET /members`."""

    cluster: str
    version: int
    pending_groups: Mapping[str, int]
    members: tuple[MemberStatus, ...]
    cluster_id: str | None = None

    def member(self, node: int) -> MemberStatus | None:
        return next((member for member in self.members if member.node == node), None)


class GroupStatus(msgspec.Struct, frozen=True):
    """One replicated group on the answering node.  Positions in entries, sizes in bytes."""

    group: int
    service: str
    role: str
    leader: int | None
    term: int
    ready: bool
    commit_index: int
    applied_index: int
    protocol: str = "raft"
    term_label: str = ""
    """The generation in the protocol's own words; empty from a node that knows one protocol only."""
    snapshot_bytes: int = 0
    voters: tuple[int, ...] = ()
    old_voters: tuple[int, ...] = ()
    """Not empty while one set of voters takes over from the other: both must decide."""
    divergent_voters: tuple[int, ...] = ()
    """Voters that hold other data than most do; all of them in a tie."""
    store: Mapping[str, Any] = {}
    """Counts that describe the service's state."""
    frontend: Mapping[str, Any] = {}
    """What the service tells of its clients there."""
    serving: bool = True
    """The node serves clients."""

    def in_own_words(self) -> tuple[str, str]:
        """The leadership that the node follows: what the protocol calls it, and which it is."""
        word, _, number = (self.term_label or f"term {self.term}").partition(" ")
        return word, number


class NodeStatus(msgspec.Struct, frozen=True):
    """What commands use of `GET /status`.  Role, leader and generation are those of the first group."""

    cluster: str
    node: int
    protocol: str
    role: str
    leader: int | None
    term: int
    ready: bool
    members: tuple[MemberStatus, ...]
    groups: tuple[GroupStatus, ...]
    """Those of services first, the cluster's own last; none while the node is forming or joining."""
    cluster_id: str | None = None
    state: str = "member"
    """forming, joining or member."""
    waiting_for: str | None = None
    membership: Membership = Membership()
    wal_bytes: int = 0
    disk_full: bool = False
    endpoints: Mapping[str, str] = {}
    settings: Mapping[str, Any] | None = None
    """The node's configuration, in the shape of the TOML file.  None if the node is too old to report it."""
    protections: Mapping[str, tuple[str, ...]] = {}
    """Listener -> what restricts access to it (`config.protections`)."""
    trusted_cas: Mapping[str, tuple[str, ...]] = {}
    """Listener -> SHA-256 fingerprints of the CAs whose certificates it accepts."""
    certificate_expiry_s: Mapping[str, float] = {}
    """Listener -> when its certificate ends, in Unix time."""


class NodeAnswer(msgspec.Struct, frozen=True):
    """A node's status, typed and as it came."""

    status: NodeStatus
    raw: dict[str, Any]


class Verdict(msgspec.Struct, frozen=True):
    """What a node did about a change, or would do."""

    done: bool = False
    version: int = 0
    lines: tuple[str, ...] = ()
    problem: str | None = None
    """Why it cannot be done."""
    danger: str | None = None
    """What would be lost; it is done only by force."""
    leader: int | None = None
    """Who leads the group, where another node has to be asked."""
    leader_admin: str | None = None


class NoAnswer(Exception):
    """Nothing that can be used came from an address; the message says why, without the address."""


class Unreachable(NoAnswer):
    """The address timed out or has no route.  Unlike a refused connection, this may be a network partition."""


class NoTls(NoAnswer):
    """The address answered a TLS handshake in plaintext."""


class NotAllowed(NoAnswer):
    """A node answers, but not to whoever asks, or not this; nothing was done.  The message says what to do."""


class Undecided(Exception):
    """A change was asked for, and whether it was made is unknown."""


async def fetch_status(address: Address, access: Access, timeout_s: float) -> NodeAnswer:
    """`GET /status` from an admin listener.  Raises NoAnswer."""
    body = await _get(address, access, "/status", timeout_s)
    return NodeAnswer(_decode(body, NodeStatus), _decode(body, dict[str, Any]))


async def fetch_members(address: Address, access: Access, timeout_s: float) -> Members:
    """`GET /members` from an admin listener.  Raises NoAnswer."""
    return _decode(await _get(address, access, "/members", timeout_s), Members)


async def ask_for_change(
    address: Address, access: Access, path: str, body: Mapping[str, object], timeout_s: float
) -> Verdict:
    """`POST` to an admin listener.  Raises NoAnswer where the request did not reach it, else Undecided.

    A dry run changes nothing, so that there nothing is ever undecided.
    """
    connected = False

    def sent() -> None:
        nonlocal connected
        connected = True

    async def post() -> tuple[int, bytes]:
        answer = bytearray()
        data = msgspec.json.encode(body)
        status = await _exchange(address, access, "POST", path, data, lambda _, piece: answer.extend(piece), sent)
        return status, bytes(answer)

    try:
        status, answer = await _bounded(post(), timeout_s, access)
    except NoAnswer as error:
        if not connected:
            raise
        raise _unless(body, Undecided(str(error))) from error
    _check_allowed(status, answer)
    if status in (404, 405):
        raise NoAnswer(f"it answers HTTP status {status}: it does not know {path}")
    if status not in (200, 400, 409, 503):
        raise _unless(body, Undecided(f"it answers HTTP status {status}"))
    try:
        verdict = _decode(answer, Verdict)
    except NoAnswer as error:
        raise _unless(body, Undecided(str(error))) from error
    if status == 503:
        raise _unless(body, Undecided(verdict.problem or "no leader decided in time"))
    return verdict


def _unless(body: Mapping[str, object], error: Undecided) -> Exception:
    return NoAnswer(str(error)) if body.get("dry_run") else error


async def fetch_backup(address: Address, access: Access, silence_s: float, take: Callable[[bytes], object]) -> None:
    """`GET /backup`: hands over the bytes as they come.  Raises NoAnswer, where it stops for `silence_s` too.

    That the end is there is for the file itself to tell.
    """
    loop = asyncio.get_running_loop()
    problem = bytearray()
    try:
        async with asyncio.timeout(silence_s) as deadline:

            def take_and_go_on(status: int, data: bytes) -> None:
                deadline.reschedule(loop.time() + silence_s)
                if status == 200:
                    take(data)
                else:
                    problem.extend(data[:MAX_PROBLEM_BYTES])

            status = await _named(
                _exchange(address, access, "GET", "/backup", None, take_and_go_on, most_bytes=None), access
            )
    except TimeoutError as error:
        raise NoAnswer(f"nothing came for {silence_s:g} s") from error
    _check_allowed(status, bytes(problem))
    if status != 200:
        why = problem.decode("utf-8", "replace").strip()
        raise NoAnswer(f"it answers HTTP status {status}{f' ({why})' if why else ''}")


def _check_allowed(status: int, answer: bytes) -> None:
    """Raises NotAllowed."""
    if status == 401:
        raise NotAllowed(
            "the node does not know you. Say who you are with --token-file, or with --cert, --key and --ca, as an "
            "operator or observer and not as a client; for a cluster of `quorate up`, run this in the folder where it "
            "was started"
        )
    if status in (403, 415, 421):
        try:
            why = msgspec.json.decode(answer, type=Verdict).problem
        except (msgspec.DecodeError, UnicodeDecodeError):
            why = None
        how = " (--token-file, or --cert and --key, say who you are)" if status == 403 else ""
        raise NotAllowed(f"{why or f'it answers HTTP status {status}'}{how}")


async def find_admin(client_address: Address, access: Access, timeout_s: float) -> Address:
    """Ask a port for clients where its node's admin listener is.  Raises NoAnswer."""
    for ask in (_ask_zookeeper_port, _ask_etcd_port):
        with contextlib.suppress(NoAnswer):
            if answer := await _bounded(ask(client_address, access), timeout_s, access):
                break
    else:
        raise NoAnswer("it is neither a Quorate node's admin listener nor one of its ports for clients")
    try:
        return reachable(parse_address(answer), client_address)
    except ValueError as error:
        raise NoAnswer(f"it says that its admin listener is at {error}") from error


async def _ask_zookeeper_port(address: Address, access: Access) -> str:
    """Empty where the answer is no answer."""
    text = (await _four_letter_word(address, access, b"conf")).decode("utf-8", "replace")
    found = (line.partition("=") for line in text.splitlines())
    return next((value.strip() for name, _, value in found if name.strip() == "adminEndpoint"), "")


async def _ask_etcd_port(address: Address, access: Access) -> str:
    """Raises NoAnswer."""
    # Imported by whoever needs it: few do, and HTTP/2 takes its time.
    from quorate.net.grpc.client.channel import Channel
    from quorate.net.grpc.status import GrpcError

    if access.tls is not None:
        access.tls.set_alpn_protocols(["h2"])
    channel = Channel(*address, access.tls)
    try:
        await channel.connect()
        return (await channel.unary(ADMIN_METHOD, b"")).decode("utf-8", "replace")
    except GrpcError as error:
        raise NoAnswer(str(error)) from error
    finally:
        await channel.close()


def reachable(address: Address, known: Address) -> Address:
    """Where to connect to a listener on every interface: the host at which its node is known."""
    return Address(known.host, address.port) if address.host in WILDCARD_HOSTS else address


_Answer = TypeVar("_Answer")
ANYBODY = Access()


def _decode(body: bytes, shape: type[_Answer]) -> _Answer:
    try:
        return msgspec.convert(from_legacy(msgspec.json.decode(body)), shape)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise NoAnswer(f"it answers, but not like a Quorate node's admin listener ({error})") from error


async def _get(address: Address, access: Access, path: str, timeout_s: float) -> bytes:
    answer = bytearray()
    exchange = _exchange(address, access, "GET", path, None, lambda _, piece: answer.extend(piece))
    status = await _bounded(exchange, timeout_s, access)
    _check_allowed(status, bytes(answer))
    if status != 200:
        raise NoAnswer(f"it answers HTTP status {status}")
    return bytes(answer)


async def _bounded(question: Awaitable[_Answer], timeout_s: float, access: Access = ANYBODY) -> _Answer:
    try:
        async with asyncio.timeout(timeout_s):
            return await _named(question, access)
    except TimeoutError as error:
        raise Unreachable(f"no answer within {timeout_s:g} s") from error


async def _named(question: Awaitable[_Answer], access: Access) -> _Answer:
    """Tell what kept the network from answering as NoAnswer.  TimeoutError is left to whoever set the time."""
    try:
        return await question
    except TimeoutError:
        raise
    except ConnectionRefusedError as error:
        raise NoAnswer("connection refused") from error
    except ssl.SSLCertVerificationError as error:
        hint = "; say with --ca who signs it" if error.verify_code in _UNKNOWN_SIGNER else ""
        raise NoAnswer(f"its certificate is not accepted: {error.verify_message}{hint}") from error
    except ssl.SSLError as error:
        failure = NoTls if error.reason in _PLAINTEXT_REPLY else NoAnswer
        raise failure(f"it speaks no TLS, or does not accept the certificate ({error.reason})") from error
    except OSError as error:
        kind = Unreachable if error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH) else NoAnswer
        raise kind(error.strerror or str(error)) from error
    except UnicodeError as error:
        raise NoAnswer(f"there can be no host of this name ({error})") from error
    except h11.RemoteProtocolError as error:
        hint = "" if access.tls else "; if it speaks TLS, say with --ca who signs its certificate"
        raise NoAnswer(f"it does not speak HTTP ({error}){hint}") from error


async def _exchange(
    address: Address,
    access: Access,
    method: str,
    path: str,
    body: bytes | None,
    take: Callable[[int, bytes], object],
    connected: Callable[[], object] = lambda: None,
    *,
    most_bytes: int | None = MAX_ANSWER_BYTES,
) -> int:
    """One request; the answer's status and body go to `take`, a piece at a time.  Returns the status."""
    http = h11.Connection(our_role=h11.CLIENT)
    headers = [("Host", str(address)), ("Accept", "*/*"), ("Connection", "close")]
    token = access.looks if method == "GET" and path != "/backup" else access.changes
    here = is_loopback(address.host)
    if token and (here or not access.is_local):
        if not here and access.tls is None:
            # Who speaks TLS does not answer this.  His token must not be heard because somebody has forgotten --ca.
            await _exchange(address, ANYBODY, "GET", "/livez", None, lambda status, piece: None)
        headers.append(("Authorization", f"Bearer {token}"))
    if body is not None:
        headers += [("Content-Type", "application/json"), ("Content-Length", str(len(body)))]
    request = http.send(h11.Request(method=method, target=path, headers=headers)) or b""
    if body is not None:
        request += http.send(h11.Data(data=body)) or b""
    request += http.send(h11.EndOfMessage()) or b""
    reader, writer = await _connect(address, access)
    try:
        connected()
        writer.write(request)
        status = size = 0
        while True:
            event = http.next_event()
            if event is h11.NEED_DATA:
                http.receive_data(await reader.read(65536))
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                size += len(event.data)
                if most_bytes is not None and size > most_bytes:
                    raise NoAnswer(f"its answer is larger than {most_bytes} bytes")
                take(status, bytes(event.data))
            elif isinstance(event, h11.EndOfMessage | h11.ConnectionClosed):
                return status
    finally:
        writer.close()


async def _connect(address: Address, access: Access) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to an admin listener.

    The listener is on 127.0.0.1 by default, and a node's certificate rarely names that address.  On a loopback address
    the command therefore also accepts any node certificate from the trusted CA, as the nodes do among themselves.
    """
    try:
        return await asyncio.open_connection(*address, ssl=access.tls)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code not in _HOST_MISMATCH or not is_loopback(address.host):
            raise
        # An empty host name turns off only the name check.  The certificate chain is still verified.
        reader, writer = await asyncio.open_connection(*address, ssl=access.tls, server_hostname="")
        holder = principal_of(writer.transport).holder
        if holder is None or holder.kind != "node":
            writer.close()
            raise
        return reader, writer


async def _four_letter_word(address: Address, access: Access, word: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*address, ssl=access.tls)
    try:
        writer.write(word)
        answer = bytearray()
        while len(answer) <= MAX_ANSWER_BYTES and (data := await reader.read(65536)):
            answer += data
        return bytes(answer)
    finally:
        writer.close()
