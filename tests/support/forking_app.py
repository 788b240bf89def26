"""A program that forks while it runs a node. Its arguments are the name of a scenario and a data directory."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import signal
import socket
import sys
from collections.abc import Callable
from typing import Any

import quorate
from quorate.common.runtime.background_loop import loop_factory
from quorate.net.port_reservation import loopback_ports
from tests.support.deadlines import scaled
from tests.support.sample_state_machine import Stock


def assert_refused(*calls: Callable[[], object]) -> None:
    for call in calls:
        try:
            call()
        except quorate.NodeStopped as error:
            assert "forked" in str(error), error
        else:
            raise AssertionError(f"{call} succeeded")


def fork_and_restart(node: quorate.Server | quorate.Replicated[Stock], use: Callable[[], object]) -> None:
    """Let one child exit through the `with` block, and restart the node while another is alive."""
    with node:
        use()
        if not os.fork():
            assert_refused(use, node.start)
            sys.exit()
        assert os.wait()[1] == 0
        use()
        parent_end, child_end = multiprocessing.Pipe()
        if not os.fork():
            parent_end.close()
            child_end.send("running")
            child_end.poll(None)
            sys.exit()
        parent_end.recv()
        node.stop()
        node.start()
        parent_end.close()
        assert os.wait()[1] == 0
        use()


def close_client_connections() -> None:
    """Check that the clients of each protocol see their connections close while a child is alive."""
    with quorate.Server() as server, quorate.Client(server.address) as client:
        connections = []
        for address in (server.address, server.zookeeper, server.consul):
            host, port = address.split(":")
            connections.append(socket.create_connection((host, int(port)), scaled(5)))
        client.put("key", "The server accepts the connections in the meantime.")
        multiprocessing.get_context("fork").Process(target=signal.pause, daemon=True).start()
    for connection in connections:
        with connection:
            assert not connection.recv(1)


def use_async_node(node: quorate.AsyncReplicated[Stock]) -> None:
    assert node.leader is None and not node.is_leader
    assert_refused(
        lambda: asyncio.run(node.submit(Stock.add, "apples")),
        lambda: asyncio.run(node.wait_stopped()),
        lambda: node.query_local(repr),
    )
    asyncio.run(node.stop())
    gc.collect()


async def fork_in_cluster() -> None:
    async with quorate.embedded_cluster(Stock, election_timeout=1) as nodes:
        await nodes[0].stop()  # Its descriptors are free, and the child must keep the files that get their numbers.
        pipes = [os.pipe() for _ in range(20)]

        def run_child() -> None:
            use_async_node(nodes[1])
            assert all(os.write(write_fd, b"x") and os.read(read_fd, 1) for read_fd, write_fd in pipes)

        child = multiprocessing.get_context("fork").Process(target=run_child)
        child.start()
        await asyncio.to_thread(child.join)
        assert child.exitcode == 0
        await nodes[0].start()
        await nodes[0].wait_ready()
        assert await nodes[0].submit(Stock.add, "apples") == 1


def replace_dead_parent(settings: dict[str, Any]) -> None:
    quorate.Replicated(Stock, **settings).start()
    parent_pid = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent_pid:
        os.sched_yield()
    with quorate.Replicated(Stock, **settings) as stock:
        stock.submit(Stock.add, "apples")


def main(scenario: str, directory: str) -> None:
    with loopback_ports(1) as [port]:
        settings: dict[str, Any] = {"node": 0, "members": {0: f"127.0.0.1:{port}"}, "data_dir": directory}
        if scenario == "replicated":
            stock = quorate.Replicated(Stock, **settings)
            fork_and_restart(stock, lambda: stock.submit(Stock.add, "apples"))
        elif scenario == "server":
            server = quorate.Server(directory)
            fork_and_restart(server, server.expire_sessions)
        elif scenario == "clients":
            close_client_connections()
        elif scenario == "dead-parent":
            replace_dead_parent(settings)
        else:
            with asyncio.Runner(loop_factory=loop_factory() if scenario == "uvloop" else None) as runner:
                runner.run(fork_in_cluster())
    print("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
