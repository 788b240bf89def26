"""The conformance driver of each service. They use plain sockets, so that a test can choose the source address."""

from __future__ import annotations

import base64
import hashlib
import json
import re
import secrets
import signal
import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from quorate.net.grpc.framing import MessageDecoder, encode_message
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.events import DataReceived, ResponseReceived, StreamReset, TrailersReceived
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import Op
from tests.support.conformance.driver import USERS, Client, Credential, Driver, Refused
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import Cluster, eventually
from tests.support.e2e.raw_zookeeper_client import buffer, connect_body, create_body, frame, request_body

ROOT = Credential("root", "11111111-2222-3333-4444-555555555555")
LONG_KEY = "k" * 16_000


def _batches(keys: Sequence[str], value: bytes, max_count: int) -> Iterator[Sequence[str]]:
    count = max(1, min(max_count, 200_000 // (len(value) + 100)))
    return (keys[start : start + count] for start in range(0, len(keys), count))


def _receive(connection: socket.socket, size: int) -> bytes:
    if not (data := connection.recv(size)):
        raise ConnectionResetError("the node closed the connection")
    return data


class FileCredentialDriver(Driver):
    """The base class for a service that reads `NAME SECRET` lines from a file."""

    root = ROOT

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._credentials: dict[str, Credential] = {}

    @classmethod
    def write_credentials(cls, directory: Path, *credentials: Credential) -> str:
        temporary = directory / "credentials.tmp"
        temporary.touch(0o600)
        temporary.write_text("".join(f"{entry.user} {entry.secret}\n" for entry in (ROOT, *credentials)))
        return str(temporary.replace(directory / f"{cls.service}-credentials"))

    def grant(self, user: str) -> Credential:
        if user not in self._credentials:
            self._credentials[user] = Credential(user, secrets.token_hex(16))
            self._reload()
            eventually(
                lambda: self._is_accepted(self._credentials[user]), "the node has reloaded the file", every_s=0.1
            )
        return self._credentials[user]

    def revoke(self, credential: Credential) -> None:
        del self._credentials[credential.user]
        self._reload()

    def _reload(self) -> None:
        self.write_credentials(self.cluster.directory, *self._credentials.values())
        self.node.send(signal.SIGHUP)

    def _is_accepted(self, credential: Credential) -> bool:
        with suppress(Refused, OSError), self.dial() as connection:
            self.client_type(connection, credential).read("missing")
            return True
        return False


class HttpClient(Client):
    def __init__(self, connection: socket.socket, credential: Credential | None) -> None:
        super().__init__(connection, credential)
        self._http = HTTPConnection("localhost")
        self._http.sock, self._http.auto_open = connection, False
        self.headers: Mapping[str, str] = {}
        """The header fields of the last response."""
        self.extra_headers: Mapping[str, str] = {}

    def send(self, method: str, path: str, body: object = None) -> None:
        headers = {"content-type": "application/json", **self.extra_headers}
        if self.credential is not None:
            headers["authorization"] = f"Bearer {self.credential.secret}"
        try:
            self._http.request(method, path, body if isinstance(body, bytes | None) else json.dumps(body), headers)
        except HTTPException as error:
            raise ConnectionResetError(repr(error)) from error

    def receive(self, *, may_be_missing: bool = False) -> bytes | None:
        try:
            response = self._http.getresponse()
            body = response.read()
        except HTTPException as error:
            raise ConnectionResetError(repr(error)) from error
        self.headers = {name.lower(): value for name, value in response.getheaders()}
        if response.status == 404 and may_be_missing:
            return None
        if response.status != 200:
            raise Refused(f"{response.status} {body[:300].decode()}")
        return body

    def call(self, method: str, path: str, body: object = None) -> Any:
        self.send(method, path, body)
        return json.loads(self.receive() or b"null")


# --- ZooKeeper -------------------------------------------------------------------------------


class ZooKeeperClient(Client):
    def __init__(self, connection: socket.socket, credential: Credential | None) -> None:
        super().__init__(connection, credential)
        connection.sendall(frame(connect_body(600_000)))
        self._read_frame()
        if credential is not None:
            self._authenticate(credential)

    def _authenticate(self, credential: Credential) -> None:
        fields = dict(re.findall(r'(\w+)="([^"]*)"', self.call(Op.SASL, buffer(b""))[4:].decode()))
        fields |= {"username": credential.user, "cnonce": "c", "nc": "00000001", "qop": "auth"}
        fields["digest-uri"] = "zookeeper/zk-sasl-md5"
        secret = hashlib.md5(f"{credential.user}:{fields['realm']}:{credential.secret}".encode()).digest()
        first = hashlib.md5(secret + f":{fields['nonce']}:c".encode()).hexdigest()
        second = hashlib.md5(b"AUTHENTICATE:zookeeper/zk-sasl-md5").hexdigest()
        fields["response"] = hashlib.md5(f"{first}:{fields['nonce']}:00000001:c:auth:{second}".encode()).hexdigest()
        self.call(Op.SASL, buffer(",".join(f'{name}="{value}"' for name, value in fields.items()).encode()))

    def _read_exactly(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            data += _receive(self.socket, size - len(data))
        return data

    def _read_frame(self) -> bytes:
        return self._read_exactly(int.from_bytes(self._read_exactly(4)))

    def _read_reply(self) -> bytes:
        reply = self._read_frame()
        if code := struct.unpack_from(">iqi", reply)[2]:
            raise Refused(ErrorCode(code))
        return reply[16:]

    def call(self, op: int, record: bytes) -> bytes:
        self.socket.sendall(frame(request_body(1, op, record)))
        return self._read_reply()

    def write(self, key: str, value: bytes) -> None:
        try:
            self.create_many([key], value)
        except Refused as error:
            if error.args != (ErrorCode.NODE_EXISTS,):
                raise
            self.call(Op.SET_DATA, buffer(f"/entries/{key}".encode()) + buffer(value) + struct.pack(">i", -1))

    def create_many(self, keys: Sequence[str], value: bytes) -> None:
        for batch in _batches(keys, value, 500):
            self.call_many([create_body(1, f"/entries/{key}", value) for key in batch])

    def call_many(self, bodies: Sequence[bytes]) -> None:
        """Send requests without waiting for each reply, and raise the first error."""
        self.socket.sendall(b"".join(map(frame, bodies)))
        errors = []
        for _ in bodies:
            try:
                self._read_reply()
            except Refused as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def read(self, key: str) -> bytes | None:
        try:
            record = self.call(Op.GET_DATA, buffer(f"/entries/{key}".encode()) + b"\0")
        except Refused as error:
            if error.args != (ErrorCode.NO_NODE,):
                raise
            return None
        return record[4 : 4 + int.from_bytes(record[:4])]

    def delete(self, key: str) -> None:
        self.call(Op.DELETE, buffer(f"/entries/{key}".encode()) + struct.pack(">i", -1))

    def send_failing_request(self) -> None:
        self.delete("missing")

    def send_large_request(self) -> None:
        self.create_many([LONG_KEY * 32], b"")

    def hold(self) -> None:
        self.call(Op.EXISTS, buffer(b"/") + b"\1")

    def watch(self, key: str) -> None:
        self.call(Op.EXISTS, buffer(f"/entries/{key}".encode()) + b"\1")

    def wait_for_change(self) -> None:
        self._read_reply()


class ZooKeeperDriver(FileCredentialDriver):
    service = "zookeeper"
    client_type = ZooKeeperClient

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        acl = b"".join(struct.pack(">i", 31) + buffer(b"sasl") + buffer(user.encode()) for user in USERS)
        record = buffer(b"/entries") + buffer(b"") + struct.pack(">i", len(USERS)) + acl + bytes(4)
        ZooKeeperClient(self.dial(), ROOT).call(Op.CREATE, record)

    @classmethod
    def configure(cls, directory: Path) -> dict[str, Any]:
        users = cls.write_credentials(directory)
        return {"sasl_users_file": users, "superusers": ["sasl:root"], "max_session_timeout_ms": 600_000}


# --- etcd ------------------------------------------------------------------------------------


class EtcdClient(Client):
    def __init__(self, connection: socket.socket, credential: Credential | None) -> None:
        super().__init__(connection, credential)
        self._http2 = Http2Connection(Role.CLIENT, Http2Limits())
        self._decoders: dict[int, MessageDecoder] = {}
        self._received: dict[int, list[bytes | Refused]] = {}
        self._watch_id = 0
        self.token = ""
        if credential is not None:
            request = pb.AuthenticateRequest(name=credential.user, password=credential.secret)
            self.token = pb.AuthenticateResponse.FromString(self.call("Auth/Authenticate", request)).token

    def open(self, method: str, request: Any, *, half_close: bool = True) -> int:
        """Start a call, and return its stream ID. The default package of `method` is `etcdserverpb`."""
        path = f"/{method}" if "." in method else f"/etcdserverpb.{method}"
        fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "localhost")]
        fields += [("te", "trailers"), ("content-type", "application/grpc")]
        stream_id = self._http2.open_stream(encode_headers(fields + [("token", self.token)] * bool(self.token)), False)
        self._decoders[stream_id], self._received[stream_id] = MessageDecoder(1 << 30), []
        self._http2.send_data(stream_id, encode_message(request.SerializeToString()), half_close)
        self.socket.sendall(self._http2.take_output())
        return stream_id

    def receive(self, stream_id: int) -> bytes:
        """Return the next message of a call. Raises `Refused` if the call has ended."""
        while not self._received[stream_id]:
            for event in self._http2.receive(_receive(self.socket, 1 << 20), 0):
                if isinstance(event, DataReceived):
                    self._received[event.stream_id] += self._decoders[event.stream_id].feed(event.data)
                    self._http2.acknowledge_data(event.stream_id, len(event.data))
                elif isinstance(event, TrailersReceived) or (isinstance(event, ResponseReceived) and event.end_stream):
                    self._received[event.stream_id].append(Refused(dict(event.headers.fields).get("grpc-message")))
                elif isinstance(event, StreamReset):
                    self._received[event.stream_id].append(Refused(f"the stream was reset with code {event.code}"))
            self.socket.sendall(self._http2.take_output())
        if isinstance(message := self._received[stream_id].pop(0), Refused):
            raise message
        return message

    def call(self, method: str, request: Any) -> bytes:
        return self.receive(self.open(method, request))

    def write(self, key: str, value: bytes) -> None:
        self.call("KV/Put", pb.PutRequest(key=key.encode(), value=value))

    def create_many(self, keys: Sequence[str], value: bytes) -> None:
        for batch in _batches(keys, value, 128):
            self._put_all(batch, value)

    def _put_all(self, keys: Sequence[str], value: bytes) -> None:
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=key.encode(), value=value)) for key in keys]
        self.call("KV/Txn", pb.TxnRequest(success=puts))

    def read(self, key: str) -> bytes | None:
        response = pb.RangeResponse.FromString(self.call("KV/Range", pb.RangeRequest(key=key.encode())))
        return response.kvs[0].value if response.kvs else None

    def delete(self, key: str) -> None:
        self.call("KV/DeleteRange", pb.DeleteRangeRequest(key=key.encode()))

    def send_failing_request(self) -> None:
        self.call("KV/Range", pb.RangeRequest(key=b"key", revision=1 << 60))

    def send_large_request(self) -> None:
        self._put_all([f"{LONG_KEY}{number}" for number in range(32)], b"")

    def hold(self) -> None:
        self.receive(self.open("grpc.health.v1.Health/Watch", pb.HealthCheckRequest()))

    def watch(self, key: str) -> None:
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key.encode()))
        self._watch_id = self.open("Watch/Watch", request, half_close=False)
        self.wait_for_change()

    def wait_for_change(self) -> None:
        response = pb.WatchResponse.FromString(self.receive(self._watch_id))
        if response.canceled:
            raise Refused(response.cancel_reason)


class EtcdDriver(Driver):
    service = "etcd"
    client_type = EtcdClient
    root = ROOT

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._credentials: dict[str, Credential] = {}
        client = EtcdClient(self.dial(), None)
        everything = pb.Permission(permType=pb.Permission.READWRITE, key=b"\0", range_end=b"\0")
        client.call("Auth/RoleAdd", pb.AuthRoleAddRequest(name="user"))
        client.call("Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="user", perm=everything))
        self._add_user(client, ROOT, "root")
        client.call("Auth/AuthEnable", pb.AuthEnableRequest())

    @classmethod
    def configure(cls, directory: Path) -> dict[str, Any]:
        return {"bcrypt_cost": 4}

    def _add_user(self, client: EtcdClient, credential: Credential, role: str) -> None:
        client.call("Auth/UserAdd", pb.AuthUserAddRequest(name=credential.user, password=credential.secret))
        client.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=credential.user, role=role))

    def grant(self, user: str) -> Credential:
        if user not in self._credentials:
            self._credentials[user] = Credential(user, secrets.token_hex(16))
            self._add_user(EtcdClient(self.dial(), ROOT), self._credentials[user], "user")
        return self._credentials[user]

    def revoke(self, credential: Credential) -> None:
        del self._credentials[credential.user]
        EtcdClient(self.dial(), ROOT).call("Auth/UserDelete", pb.AuthUserDeleteRequest(name=credential.user))

    def free_deleted_entries(self) -> None:
        client = EtcdClient(self.dial(), ROOT)
        header = pb.RangeResponse.FromString(client.call("KV/Range", pb.RangeRequest(key=b"key"))).header
        client.call("KV/Compact", pb.CompactionRequest(revision=header.revision))


# --- objects ---------------------------------------------------------------------------------

OBJECTS_CODE = """
import pathlib
import time

import quorate
from quorate import crdt

class Entry(quorate.Object, allow_delete=True):
    value: str = ""

    def put(self, value: str) -> None:
        self.value = value

    def echo(self, value: str) -> str:
        self.value = "1" if self.value == "0" else "0"
        return value

    def wait(self, path: str) -> None:
        pathlib.Path(path).touch()
        while pathlib.Path(path).exists():
            time.sleep(0.05)

    def schedule(self, names: list[str]) -> None:
        for name in names:
            self.later(86_400, name=name).call(Entry.put, self.key, "")

class Tally(quorate.EventualObject):
    count: crdt.Counter

    def add(self) -> None:
        self.count.increment()

@quorate.transaction
async def create(t: quorate.Transaction, keys: list[str], value: str) -> None:
    for key in keys:
        (await t.get(Entry, key)).value = value
"""


class ObjectsClient(HttpClient):
    def write(self, key: str, value: bytes) -> None:
        self.call("POST", f"/entry/{key}/put", {"value": value.decode()})

    def create_many(self, keys: Sequence[str], value: bytes) -> None:
        for batch in _batches(keys, value, 200):
            self.call("POST", "/create", {"keys": batch, "value": value.decode()})

    def read(self, key: str) -> bytes | None:
        value: str = self.call("GET", f"/entry/{key}")["value"]
        return value.encode() if "etag" in self.headers else None

    def delete(self, key: str) -> None:
        self.call("DELETE", f"/entry/{key}")

    def send_failing_request(self) -> None:
        self.call("POST", "/entry/key/put", {"unknown": 1})

    def send_large_request(self) -> None:
        self.write(LONG_KEY[:8_000], b"")

    def hold(self) -> None:
        self.send("GET", "/")
        self.receive()
        self.socket.sendall(b"POST / HTTP/1.1\r\n")

    def watch(self, key: str) -> None:
        self.extra_headers = {"accept": "text/event-stream"}
        self.send("GET", f"/entry/{key}")
        self.wait_for_change()

    def wait_for_change(self) -> None:
        received = b""
        while not re.search(rb"\nid: \d+\ndata: .*\n\n", received):
            if not (data := self.socket.recv(1 << 16)):
                raise ConnectionResetError(f"the stream has ended: {received!r}")
            received += data
            if b"urn:quorate:problem" in received:
                raise Refused(received.decode())


class ObjectsDriver(FileCredentialDriver):
    service = "objects"
    client_type = ObjectsClient

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        eventually(lambda: self._is_accepted(ROOT), "the node has loaded the code")

    @classmethod
    def configure(cls, directory: Path) -> dict[str, Any]:
        (directory / "entries.py").write_text(OBJECTS_CODE)
        return {"code": str(directory / "entries.py"), "token_file": cls.write_credentials(directory)}


# --- Consul ----------------------------------------------------------------------------------


class ConsulClient(HttpClient):
    def write(self, key: str, value: bytes) -> None:
        self.call("PUT", f"/v1/kv/{key}", value)

    def create_many(self, keys: Sequence[str], value: bytes) -> None:
        for batch in _batches(keys, value, 64):
            self._set_all(batch, value)

    def _set_all(self, keys: Sequence[str], value: bytes) -> None:
        encoded = base64.b64encode(value).decode()
        self.call("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": encoded}} for key in keys])

    def read(self, key: str) -> bytes | None:
        self.send("GET", f"/v1/kv/{key}?raw")
        return self.receive(may_be_missing=True)

    def delete(self, key: str) -> None:
        self.call("DELETE", f"/v1/kv/{key}")

    def send_failing_request(self) -> None:
        self.call("PUT", "/v1/kv/key?cas=invalid", b"")

    def send_large_request(self) -> None:
        self._set_all([LONG_KEY] * 32, b"")

    def hold(self) -> None:
        self.call("GET", "/v1/catalog/nodes")
        self.send("GET", "/v1/catalog/nodes?index=999999&wait=10m")

    def watch(self, key: str) -> None:
        self.read(key)
        self.send("GET", f"/v1/kv/{key}?index={self.headers['x-consul-index']}&wait=10m")

    def wait_for_change(self) -> None:
        self.receive()


class ConsulDriver(Driver):
    service = "consul"
    client_type = ConsulClient
    root = ROOT

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._accessors: dict[Credential, str] = {}
        eventually(self._create_policy, "the node has created the management token")

    @classmethod
    def configure(cls, directory: Path) -> dict[str, Any]:
        return {"acl_enabled": True, "acl_management_token_file": write_token(directory / "root.token", ROOT.secret)}

    def _create_policy(self) -> bool:
        with suppress(Refused), self.dial() as connection:
            policy = {"Name": "user", "Rules": json.dumps({"key_prefix": {"": {"policy": "write"}}})}
            return bool(ConsulClient(connection, ROOT).call("PUT", "/v1/acl/policy", policy))
        return False

    def grant(self, user: str) -> Credential:
        request = {"Description": user, "Policies": [{"Name": "user"}]}
        token = ConsulClient(self.dial(), ROOT).call("PUT", "/v1/acl/token", request)
        credential = Credential(user, token["SecretID"])
        self._accessors[credential] = token["AccessorID"]
        return credential

    def revoke(self, credential: Credential) -> None:
        ConsulClient(self.dial(), ROOT).call("DELETE", f"/v1/acl/token/{self._accessors.pop(credential)}")


DRIVERS: Mapping[str, type[Driver]] = {
    driver.service: driver for driver in (ZooKeeperDriver, EtcdDriver, ObjectsDriver, ConsulDriver)
}


def quota_settings(quota_bytes: int) -> dict[str, dict[str, int]]:
    """Return the configuration sections that give every service this storage quota."""
    return {"limits": {"quota_bytes": quota_bytes}}


@contextmanager
def running_drivers(
    directory: Path,
    services: Sequence[str],
    settings: Mapping[str, Any],
    node_count: int = 1,
    data_directories: Mapping[int, Path] | None = None,
) -> Iterator[Mapping[str, Driver]]:
    """Run a cluster with these services and additional settings, and provide the drivers of its first node."""
    sections = {name: {**DRIVERS[name].configure(directory), **settings.get(name, {})} for name in services}
    all_settings = {**settings, **sections}
    cluster = Cluster(directory, node_count, all_settings, data_directories=data_directories, services=services)
    drivers: dict[str, Driver] = {}
    try:
        cluster.start()
        for name in services:
            drivers[name] = DRIVERS[name](cluster)
            drivers[name].close_clients()
        yield drivers
    finally:
        for driver in drivers.values():
            driver.close_clients()
        cluster.close()
