"""Workload activity that reads through RangeStream. The checker treats the merged messages as one Range response."""

from __future__ import annotations

from quorate.checking.etcd.records import Call
from quorate.net.grpc.client.channel import Channel
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest, RangeStreamResponse
from quorate.services.etcd.pipeline.range_streams import RANGE_STREAM_PATH
from quorate.simulation.workloads.etcd.client import WorkloadClient
from quorate.simulation.workloads.etcd.maintenance import call_random_member, record_read
from quorate.simulation.workloads.etcd.values import random_range


async def use_range_stream(client: WorkloadClient, request: RangeRequest | None = None) -> None:
    """Stream a range from a random member. By default the request is random too."""
    call = Call(client.name, request or random_range(client), client.shared.recorder.now_s())

    async def send(channel: Channel) -> list[bytes]:
        stream = channel.stream(RANGE_STREAM_PATH)
        stream.send_last(call.request.SerializeToString())
        return [message async for message in stream]

    if (messages := await call_random_member(client, send)) is not None:
        # Decoding concatenated protobuf messages merges them.
        call.response = RangeStreamResponse.FromString(b"".join(messages)).range_response
        record_read(client, call)
        client.shared.recorder.coverage["RangeStream" if len(messages) == 1 else "RangeStream in several messages"] += 1
