"""Runs `quorate node` with copies of its one service: `python many_groups_node.py GROUPS PROTOCOL node --config ...`.

Each copy has its own consensus group, store and frontend, but opens no port.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import Any

from quorate.common.compilation.finder import use_compiled

FIRST_COPY_ID = 100


async def do_nothing() -> None:
    pass


def main() -> None:
    groups, protocol = int(sys.argv[1]), sys.argv[2]
    del sys.argv[1:3]
    use_compiled()
    from quorate.cli.main import main as run_cli
    from quorate.node import main as node_main
    from quorate.node.config.config import NodeConfig
    from quorate.node.groups.catalog import HostedService
    from quorate.node.host.environment import NodeEnvironment
    from quorate.node.node import Node
    from quorate.services.api import Service

    def create_node(
        config: NodeConfig, environment: NodeEnvironment, services: list[HostedService], **options: Any
    ) -> Node:
        (hosted,) = services
        original = hosted.service
        assert isinstance(original, Service)

        def create_frontend(*arguments: Any) -> Any:
            frontend: Any = original.create_frontend(*arguments)
            frontend.start = frontend.open = do_nothing
            return frontend

        service = replace(original, create_frontend=create_frontend)
        copies = [
            replace(hosted, group_id=group_id, service=replace(service, name=f"copy-{group_id}"))
            for group_id in range(FIRST_COPY_ID, FIRST_COPY_ID + groups - 1)
        ]
        return Node(replace(config, protocol=protocol), environment, [hosted, *copies], **options)

    vars(node_main)["Node"] = create_node
    run_cli()


if __name__ == "__main__":
    main()
