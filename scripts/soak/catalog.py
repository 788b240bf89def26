"""The steps of `make soak`, and the outside programs that the evidence page lists."""

from __future__ import annotations

import math
from typing import Literal, NamedTuple, TypeAlias

FIRST_SEED = 100_000
"""Seeds from here on are reserved for recorded runs. Add 100,000 for each release, so that its seeds are unused."""
SEED_STRIDE = 1000
"""The distance between the first seeds of two campaigns, so that a seed identifies its campaign."""
SOAK_SEEDS = 104
"""The number of seeds of a campaign with weight 1. Coverage of every fault is enforced from 100."""
PROTOCOLS = ("raft", "paxos", "zab")

Kind: TypeAlias = Literal["tests", "campaign", "mutants", "plain"]


class Step(NamedTuple):
    """A command whose result is recorded. Its kind determines which journal it keeps."""

    name: str
    kind: Kind
    command: str


class Campaign(NamedTuple):
    """Options of `quorate simulate`. Coverage goals apply from 1,200 simulated seconds, so short runs weigh more."""

    options: str
    weight: float = 1

    def seeds(self, first: int, base_count: int) -> range:
        return range(first, first + math.ceil(base_count * self.weight))

    def command(self, seeds: range) -> str:
        return f"quorate simulate {self.options} --seed {seeds.start} --seeds {len(seeds)} --keep-going"


CAMPAIGNS = {
    "all-services": Campaign("--service all --clients 18 --rate 180 --nodes 3-5"),
    **{
        f"{service}-{protocol}": Campaign(f"--protocol {protocol} --service {service} --nodes 3-5")
        for protocol in PROTOCOLS
        for service in ("zookeeper", "etcd")
    },
    **{service: Campaign(f"--service {service}") for service in ("consul", "recipes", "objects")},
    "shards": Campaign("--service objects --nodes 3-9 --shards 2-8 --rate 50 --duration 40", 1.5),
    "30-nodes": Campaign("--service objects --nodes 30 --shards 10-16 --rate 50 --duration 20", 0.1),
    "eventual": Campaign("--service eventual --nodes 3-5 --shards 1-4 --rate 50 --duration 25", 3),
    "releases": Campaign(
        "--service releases --nodes 3-5 --shards 1-3 --clients 4 --rate 20 --duration 25 --no-liveness", 2
    ),
    **{
        f"small-disks-{protocol}": Campaign(
            f"--protocol {protocol} --service small-disks --nodes 3-5 --shards 1-4 --duration 20 --faults none "
            "--no-liveness"
        )
        for protocol in PROTOCOLS
    },
    "small-quota": Campaign("--service small-quota --nodes 3-5 --duration 25 --no-liveness"),
    "twophase": Campaign("--service twophase --clients 4 --rate 14 --duration 21 --no-liveness", 3),
}
SEEDS = {name: CAMPAIGNS[name].seeds(FIRST_SEED + SEED_STRIDE * i, SOAK_SEEDS) for i, name in enumerate(CAMPAIGNS)}

STEPS = (
    Step("crash", "tests", "make crash QUORATE_CRASH_SECONDS=120"),
    Step("compat", "tests", "make integration ARGS=tests/compat"),
    Step("soak-tests", "tests", "make soak-tests"),
    Step("deployment", "tests", "make deployment"),
    Step("leader-stability", "plain", "make leader-stability SOAK_MINUTES=30"),
    *(Step(name, "campaign", campaign.command(SEEDS[name])) for name, campaign in CAMPAIGNS.items()),
    # A survivor uses all of its seeds. Search for it separately, and record the seed that finds it.
    Step("mutants", "mutants", "make mutants ARGS='--minutes=1440 --seeds=30'"),
)

OUTSIDE_SUITES = (
    ("kazoo's own suite", "compat", "zookeeper/test_kazoo_suite.py"),
    ("py-consul's own suite, modules for supported APIs", "compat", "consul/test_py_consul_suite.py"),
    ("python-etcd3's own suite", "soak-tests", "etcd/test_python_etcd3.py"),
    ("Apache Curator", "compat", "zookeeper/test_curator.py"),
    ("zkCli", "compat", "zookeeper/test_zkcli.py"),
    ("Vault on the ZooKeeper API", "compat", "zookeeper/test_vault.py"),
    ("Kubernetes", "compat", "etcd/test_kubernetes.py"),
    ("Kubernetes, long tests", "soak-tests", "etcd/test_kubernetes.py"),
    ("etcdctl", "compat", "etcd/test_etcdctl.py"),
    ("Nomad", "compat", "consul/test_nomad.py"),
    ("Vault, Traefik and Prometheus on the Consul API", "compat", "consul/test_consumers.py"),
)
"""The title, the step, and the file in tests/compat."""


def rerun_steps(name: str, seed: int) -> list[Step]:
    """Return the steps that check a fix: the seed that failed, and the first tenth of its campaign."""
    tenth = SEEDS[name][: math.ceil(len(SEEDS[name]) / 10)]
    return [
        Step(f"{name}-seed-{seed}", "campaign", CAMPAIGNS[name].command(range(seed, seed + 1))),
        Step(f"{name}-tenth", "campaign", CAMPAIGNS[name].command(tenth)),
    ]
