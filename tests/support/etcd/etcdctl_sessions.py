"""Runs the same etcdctl commands against two servers and compares the output, ignoring IDs, times and addresses."""

from __future__ import annotations

import json
import os
import re
import select
import shlex
import signal
import subprocess
import time
from base64 import b64encode
from collections.abc import Sequence
from typing import Any

from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.etcd.json_client import fetch
from tests.support.etcd.servers import EtcdApiCluster, etcdctl, running_etcdctl

FIRST_KEY, PADDING_KEY = (b64encode(key).decode() for key in (b"\0", b"pad"))

VOLATILE_PATTERNS = (
    (r'"(cluster_id|member_id|raft_term|leader|ID|id|raftIndex|raftTerm|raftAppliedIndex|lease)":\d+', r'"\1":N'),
    (r'"(dbSize|dbSizeInUse|ttl|took)":("[^"]*"|\d+)', r'"\1":N'),
    (r'"(ClusterID|MemberID|RaftTerm|Leader|RaftIndex|RaftAppliedIndex|DBSize|ID|Lease)" : [1-9]\d*', r'"\1" : N'),
    (r"http://127\.0\.0\.1:\d+", "URL"),
    (r"127\.0\.0\.1:\d+", "ENDPOINT"),
    (r"endpoint://client-[-0-9a-f]+/", "endpoint://"),
    (r"\b[0-9a-f]{13,16}\b", "ID"),
    (r"\b\d+\.\d+[nµm]?s\b|(?<=remaining\()\d+s|(?<=\"TTL\" : )5\d\d\b", "T"),
    (r"(?s)goroutine \d+ .*", ""),  # Stack traces from panics in etcdctl itself.
    (r"\d+(\.\d+)? [kKMG]?i?B\b", "SIZE"),
    (r"\b3\.\d+\.\d+\b", "VERSION"),
    (r"\b(etcd0|node-?0)\b", "NAME"),
    (r"-{3,}", "---"),  # Table borders vary in width.
    (r" {2,}", " "),
)
"""Patterns for output that may differ between the servers, each with its replacement."""

STATUS_NUMBERS = re.compile(r"(true|false), \d+, \d+, \d+, |(true|false) \| +\d+ \| +\d+ \| +\d+ \|")
"""Matches the Raft term, index and applied index in the output of `endpoint status`."""


INITIAL_CLUSTER = re.compile(r'(?<=ETCD_INITIAL_CLUSTER=")[^"]*')
LEASE_KEYS = re.compile(r'(?<="keys":\[)[^\]]*|(?<=attached keys\(\[)[^\]]*')
"""Matches the keys attached to a lease. etcd lists them in Go's map order, which is random."""


def normalize(text: str) -> str:
    """Return `text` with everything that may differ between the servers replaced or sorted."""
    text = LEASE_KEYS.sub(lambda keys: " ".join(sorted(re.split("[ ,]", keys[0]))), text)
    text = STATUS_NUMBERS.sub("N", text)
    lines = [normalize_log_line(line) if line.startswith('{"level"') else line for line in text.splitlines()]
    text = "\n".join(lines)
    for pattern, replacement in VOLATILE_PATTERNS:
        text = re.sub(pattern, replacement, text)
    # Members are listed in the order of their IDs, which differ between the servers.
    text = INITIAL_CLUSTER.sub(lambda members: ",".join(sorted(members[0].split(","))), text)
    return "\n".join(sorted(text.splitlines())) if text.startswith("ID, ") else text


def normalize_log_line(line: str) -> str:
    """Reduce a retry log line of the client library to its message and error, without the time and source location."""
    record: dict[str, Any] = json.loads(line)
    return f"{record['msg']}: {record.get('error')}"


class Session:
    """Runs etcdctl commands against one server and records a transcript.

    Commands can contain placeholders. `{r0}` is the revision at the start of the session, and `{r1}`, `{r2}` and so on
    are the following revisions. `{lease}` is the most recently granted lease, and `{member}` is the most recently added
    member.
    """

    def __init__(self, peer: EtcdApiCluster, program: str = "etcdctl") -> None:
        self.peer = peer
        self._program = program
        self.endpoints: Sequence[str] = ()
        """If set, `run` uses only these endpoints."""
        self.lease = "0"
        self.member = "0"
        self.base_revision = 0
        self.transcript: list[str] = []
        """Each command with its normalized output, in order."""

    def call(self, path: str, **fields: str) -> Any:
        """Send an unrecorded request to the JSON gateway, which is much cheaper than starting etcdctl."""
        return fetch(self.peer.endpoints[0], f"/v3/{path}", json.dumps(fields))[1]

    def revision(self) -> int:
        return int(self.call("maintenance/status")["header"]["revision"])

    def arguments(self, command: str) -> list[str]:
        revisions = {f"r{offset}": self.base_revision + offset for offset in range(30)}
        names = {"lease": self.lease, "lease_number": int(self.lease, 16), "member": self.member}
        return shlex.split(command.format(**names, **revisions))

    def run(self, command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command to completion and record its output."""
        stdin = stdin.format(lease=self.lease, lease_number=int(self.lease, 16), r0=self.base_revision)
        endpoints = self.endpoints or self.peer.endpoints
        result = etcdctl(endpoints, *self.arguments(command), stdin=stdin, program=self._program)
        self.record(command, f"exit code {result.returncode}", result.stdout, result.stderr)
        if granted := re.match(r"lease ([0-9a-f]+) granted", result.stdout):
            self.lease = granted[1]
        if added := re.match(r"Member +([0-9a-f]+) added", result.stdout):
            self.member = added[1]
        return result

    def record(self, command: str, *outputs: str) -> None:
        self.transcript.append("\n".join([f"$ etcdctl {command}", *map(normalize, outputs)]))

    def decode(self, command: str, response_type: type[Message]) -> None:
        """Run a command with protobuf output and record the decoded response."""
        arguments = ["etcdctl", "--endpoints", self.peer.endpoints[0], *self.arguments(command), "-w", "protobuf"]
        output = subprocess.run(
            arguments, capture_output=True, check=True, env={**os.environ, "ETCDCTL_API": "3"}
        ).stdout
        message: Any = response_type.FromString(output)
        message.header.CopyFrom(pb.ResponseHeader(cluster_id=1, member_id=1, revision=message.header.revision))
        self.record(command, MessageToString(message))

    def start(self, command: str) -> RunningCommand:
        """Start a long-running command."""
        return RunningCommand(self, command)


class RunningCommand:
    """A long-running etcdctl process whose output a test can wait for. Use it as a context manager."""

    def __init__(self, session: Session, command: str) -> None:
        self._command = command
        self._context = running_etcdctl(session.peer.endpoints, *session.arguments(command))
        self.output = ""
        self.errors = ""

    def __enter__(self) -> RunningCommand:
        self._process = self._context.__enter__()
        return self

    def __exit__(self, *reason: object) -> None:
        self._context.__exit__(None, None, None)

    def write(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line.encode() + b"\n")
        self._process.stdin.flush()

    def read_until(self, text: str, timeout_s: float) -> bool:
        """Read until `text` is printed, the output ends or the timeout expires. Return whether it was printed."""
        deadline_s = time.monotonic() + timeout_s
        assert self._process.stdout is not None
        while text not in self.output:
            remaining_s = deadline_s - time.monotonic()
            readable, _, _ = select.select([self._process.stdout], [], [], max(remaining_s, 0))
            chunk = os.read(self._process.stdout.fileno(), 65536) if readable else b""
            if not chunk:
                return False
            self.output += chunk.decode()
        return True

    def wait_for(self, text: str) -> None:
        """Read until `text` is printed, and fail if it is not."""
        found = self.read_until(text, READY_TIMEOUT_S)
        assert found, f"`etcdctl {self._command}` never printed {text!r}; its output was {self.output!r}"

    def close_input(self) -> int:
        """Close standard input, wait for the process to exit and return its exit code."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.stdin = None
        return self.wait_for_exit()

    def interrupt(self) -> int:
        """Send SIGINT, as Ctrl-C does, and return the exit code."""
        self._process.send_signal(signal.SIGINT)
        return self.wait_for_exit()

    def wait_for_exit(self) -> int:
        """Wait for the process to exit, read its remaining output and return its exit code."""
        output, errors = self._process.communicate(timeout=READY_TIMEOUT_S)
        self.output += output.decode()
        self.errors = errors.decode()
        return int(self._process.returncode)


def start_sessions(peers: Sequence[EtcdApiCluster]) -> list[Session]:
    """Empty the servers' stores, advance them to the same revision and return a session for each."""
    sessions = [Session(peer) for peer in peers]
    for session in sessions:
        for lease in session.call("lease/leases").get("leases", []):
            session.call("lease/revoke", ID=lease["ID"])
        session.call("kv/deleterange", key=FIRST_KEY, range_end=FIRST_KEY)
    target_revision = max(session.revision() for session in sessions) + 2
    for session in sessions:
        while session.revision() < target_revision - 1:
            session.call("kv/put", key=PADDING_KEY)
        session.call("kv/deleterange", key=PADDING_KEY)
        session.base_revision = eventually(session.revision, "the server responds")
    assert len({session.base_revision for session in sessions}) == 1, [session.base_revision for session in sessions]
    return sessions


def compare(sessions: Sequence[Session]) -> None:
    """Assert that the transcripts of both sessions are equal. The assertion message shows every difference."""
    expected, actual = sessions
    differences = [
        f"--- {expected.peer.name}\n{expected_entry}\n--- {actual.peer.name}\n{actual_entry}"
        for expected_entry, actual_entry in zip(expected.transcript, actual.transcript, strict=True)
        if expected_entry != actual_entry
    ]
    assert not differences, (
        f"{len(differences)} of {len(expected.transcript)} commands have different output\n" + "\n\n".join(differences)
    )
