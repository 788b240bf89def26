"""Simulator workload for releases of object code: it deploys a small shop, and checks which release ran each call.

The `rollout` fault disturbs the objects workload, and never waits for a node for long. Here the deployments are the
subject of the test: the operator follows the documented procedures, and each of their steps must finish.

- `workload` connects the parts to the simulator.
- `shop` builds the code of each release. It needs pydantic.
- `deployments` rolls releases out and back, removes canaries, and adds members with stale code.
- `guarantees` records what the deployments promise to the clients at each moment.
- `client` sends the requests, and compares the responses and the final state with those guarantees.
"""
