"""The steps of `make soak`, and the guarantees, faults and outside programs that the evidence page reports."""

from __future__ import annotations

import math
from typing import Literal, NamedTuple, TypeAlias, get_args

from quorate.simulation.runtime.plan import OutageKind

FIRST_SEED = 300_000
"""The first seed of the recorded runs. It also identifies the release candidate: a run of any step counts only if it
was recorded with this value. Add 100,000 for each candidate, so that its seeds are unused."""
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
    "jobs": Campaign("--service jobs --clients 3 --rate 20 --duration 21 --no-liveness", 3),
}
SEEDS = {name: CAMPAIGNS[name].seeds(FIRST_SEED + SEED_STRIDE * i, SOAK_SEEDS) for i, name in enumerate(CAMPAIGNS)}
FAILED_BEFORE = ("all-services", "shards", "eventual", "releases", "etcd-paxos")
"""The campaigns that failed on the previous candidate. They run first."""
CAMPAIGN_STEPS = {name: Step(name, "campaign", campaign.command(SEEDS[name])) for name, campaign in CAMPAIGNS.items()}

STEPS = (
    *(CAMPAIGN_STEPS[name] for name in FAILED_BEFORE),
    Step("crash", "tests", "make crash QUORATE_CRASH_SECONDS=120"),
    Step("compat", "tests", "make integration ARGS=tests/compat"),
    Step("soak-tests", "tests", "make soak-tests"),
    Step("wine", "tests", "make wine-test"),
    Step("deployment", "tests", "make deployment"),
    Step("virtual-machines", "tests", "make virtual-machines"),
    Step("leader-stability", "plain", "make leader-stability SOAK_MINUTES=30"),
    *(step for name, step in CAMPAIGN_STEPS.items() if name not in FAILED_BEFORE),
    # A survivor uses all of its seeds. Search for it separately, and record the seed that finds it.
    Step("mutants", "mutants", "make mutants ARGS='--minutes=1440 --seeds=30'"),
)

OUTSIDE_SUITES = (
    ("kazoo's own suite, patched", "compat", "zookeeper/test_kazoo_suite.py"),
    ("py-consul's own suite for supported APIs, patched", "compat", "consul/test_py_consul_suite.py"),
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

OUTAGES = tuple(f"{kind} outages" for kind in get_args(OutageKind))
"""The coverage counters of the lasting faults of the liveness phase."""
FAULTS = (
    *("delay", "packet-loss", "connection-reset", "message-loss", "duplication", "reordering", "partition-halves"),
    *("partition-isolation", "partition-one-way", "partition-bridge", "partition-flapping", "partition-client"),
    *("crash", "crash-during-reconfig", "crash-during-read", "pause", "leader-churn", "clock-skew", "clock-jump"),
    *("power-loss", "power-loss-during-io", "power-loss-after-dir-change", "corruption", "wipe"),
    *("slow-disk", "full-disk", "failing-disk", "hung-disk", "persistent-hung-disk", "persistent-slow-disk"),
    *("interrupt-shard-step", "shard-recovery", "zone-loss"),
    *OUTAGES,
)
ROUTINE_OPERATIONS = (
    *("snapshot", "backup", "leader-transfer", "graceful-stop", "rollout", "group-churn", "write-burst", "split-reads"),
    *("add-member", "remove-member", "replace-member", "reshard", "move-replica", "drain-node", "consul-agents"),
)
"""The names of `quorate simulate --list-faults` whose events, or some of them, also occur in a healthy cluster."""

KEY_CAMPAIGNS = ("all-services", *(name for name in CAMPAIGNS if name.startswith(("etcd", "zookeeper"))))
GUARANTEES = (
    (
        "**No acknowledged write is lost** while a majority of the replicas keep their disks. "
        "Eventually consistent objects are the exception.",
        "Writes must survive simulated power and disk failures, and kills of node processes and a virtual machine",
        (*CAMPAIGNS, "crash", "virtual-machines"),
    ),
    (
        "**Reads see every completed write** (linearizability) by default. ZooKeeper and DNS reads may lag.",
        "Simulated histories must fit a sequential model",
        (*KEY_CAMPAIGNS, "consul", "objects"),
    ),
    (
        "**An etcd watch gets each change once, in order**, or an error if the history was compacted.",
        "Simulated events must match the writes",
        tuple(name for name in KEY_CAMPAIGNS if not name.startswith("zookeeper")),
    ),
    (
        "**A lock has one holder at a time**, if clocks run at similar rates and no client forces a release. "
        "To stop a paused holder's late write, your storage must check the fencing token.",
        "Holders and tokens are compared under simulated pauses and clock drift",
        (*KEY_CAMPAIGNS, "consul", "recipes"),
    ),
    (
        "**An accepted job is delivered at least once**, if a worker runs. Repeated failures make it a dead letter.",
        "Every simulated job is accounted for",
        ("recipes", "small-quota", "jobs"),
    ),
    (
        "**A successful object call takes effect once**, despite automatic retries. "
        "Object transactions are strictly serializable, also across shards.",
        "Simulated histories must have no lost or repeated call, and no dependency cycle",
        ("all-services", "objects", "shards", "30-nodes", "releases"),
    ),
    (
        "**Eventually consistent objects converge** once replicas reconnect. The rows above do not apply to them: "
        "by default, reads may be stale, and one lost disk can lose a write.",
        "Simulated replicas must end up equal",
        ("eventual",),
    ),
    (
        "**A SQL transaction commits in all its databases or in none**, unless a restore or failover loses data. "
        "After a crash, one of your processes finishes it.",
        "Crashes throughout the commit, with simulated and real databases",
        ("twophase", "soak-tests"),
    ),
    (
        "**A client is served** if it reaches a healthy, connected majority of each shard or service that it needs.",
        "Calls must succeed within seconds while simulated network and disk faults last",
        tuple(name for name, campaign in CAMPAIGNS.items() if "--no-liveness" not in campaign.options),
    ),
)
"""The guarantee with its condition, how it is checked, and the steps that must all pass."""
