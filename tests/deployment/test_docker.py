"""Builds deploy/Containerfile with a real Docker engine, and runs the guides' commands for Compose and `docker run`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator

import pytest

from tests.support.deadlines import scaled
from tests.support.deployment.docker import OPEN_FILE_LIMIT, Docker
from tests.support.deployment.sandbox import open_sandbox
from tests.support.doc_pages import Page
from tests.support.e2e.cluster import eventually
from tests.support.paths import DOCS

pytestmark = [pytest.mark.soak, pytest.mark.timeout(scaled(3000))]

COMPOSE = "docker compose -f deploy/compose.yaml"
SERVICES = [f"quorate-quorate-{number}-1" for number in range(3)]


def from_guide(page: str, text: str) -> str:
    """Return the only command of an operations page that contains `text`."""
    blocks = Page(DOCS / "operations" / f"{page}.md").blocks
    (command,) = (command for block in blocks for command, _ in block.commands() if text in command)
    return command


@pytest.fixture(scope="module")
def docker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Docker]:
    with open_sandbox(tmp_path_factory.mktemp("docker")) as sandbox:
        docker = Docker(sandbox)
        docker.start()
        with docker.package_access():
            # Compose and `docker build` share no cache, so all tests use the image that Compose has built.
            docker.shell(from_guide("kubernetes", f"{COMPOSE} up"))
        docker.shell(f"{COMPOSE} down --volumes")
        yield docker
    shutil.rmtree(sandbox.directory / "docker")  # The layers take more than 1 GB.


def check_process(docker: Docker, container: str) -> None:
    """Check that the node runs without privileges, with all the open files that it may have, and compiled."""
    status, limits, maps = (
        docker.shell(f"docker exec {container} cat /proc/1/{name}") for name in ("status", "limits", "maps")
    )
    assert re.search(r"Uid:(\t2181){4}\n", status)
    assert re.search(rf"Max open files +{OPEN_FILE_LIMIT} +{OPEN_FILE_LIMIT} ", limits)
    assert re.search(r"/compilation/built/.*\.so", maps)


def kill_and_wait_for_restart(docker: Docker, *containers: str) -> None:
    # `docker kill` would count as a manual stop, after which the engine restarts nothing.
    pids = [docker.inspect(container)["State"]["Pid"] for container in containers]
    assert all(pids)
    docker.shell(f"kill -KILL {' '.join(map(str, pids))}")
    eventually(
        lambda: all(docker.inspect(container)["State"]["Pid"] not in (0, *pids) for container in containers),
        "the engine has restarted the containers",
    )


def check_stopped_cleanly(docker: Docker, container: str) -> None:
    state = docker.inspect(container)["State"]
    assert (state["Status"], state["ExitCode"]) == ("exited", 0)


class TestCompose:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def cluster(docker: Docker) -> Iterator[None]:
        try:
            docker.shell(f"{COMPOSE} up --wait")
            yield
        finally:
            docker.shell(f"{COMPOSE} logs >> ~/compose.log; {COMPOSE} down --volumes")

    def test_nodes_are_healthy_and_share_one_image(self, docker: Docker) -> None:
        containers = [docker.inspect(name) for name in SERVICES]
        assert [container["State"]["Health"]["Status"] for container in containers] == ["healthy"] * 3
        assert len({container["Image"] for container in containers}) == 1
        docker.wait_until_succeeds(from_guide("kubernetes", f"{COMPOSE} exec") + " | grep 'development (3 nodes'")

    def test_nodes_are_unprivileged_and_compiled(self, docker: Docker) -> None:
        for container in SERVICES:
            check_process(docker, container)

    def test_ports_are_published_only_on_the_loopback_address(self, docker: Docker) -> None:
        docker.shell("quorate put greeting hello")
        for number, container in enumerate(SERVICES):
            etcd, zookeeper, admin = addresses = [f"127.0.0.1:{port + number}" for port in (2379, 2181, 4181)]
            assert sorted(re.findall(r"-> (.*)", docker.shell(f"docker port {container}"))) == sorted(addresses)
            assert docker.shell(f"quorate get greeting --url {etcd}").strip() == "hello"
            # Both requests fail during an election, which a busy machine can cause at any time.
            docker.wait_until_succeeds(f"printf srvr | socat -,ignoreeof TCP:{zookeeper} | grep Mode:")
            docker.wait_until_succeeds(f"curl --fail http://{admin}/readyz")

    def test_node_without_a_quorum_is_unhealthy(self, docker: Docker) -> None:
        docker.shell(f"{COMPOSE} stop quorate-1 quorate-2")
        wait_for_health(docker, "unhealthy", SERVICES[0])
        docker.shell(f"{COMPOSE} start")
        wait_for_health(docker, "healthy", *SERVICES)

    def test_data_survives_sigkill_of_all_nodes(self, docker: Docker) -> None:
        docker.shell("quorate put before-kill kept")
        kill_and_wait_for_restart(docker, *SERVICES)
        wait_for_health(docker, "healthy", *SERVICES)
        assert docker.shell("quorate get before-kill").strip() == "kept"

    def test_data_survives_down_and_up(self, docker: Docker) -> None:
        docker.shell(f"quorate put before-down kept; {COMPOSE} stop")
        for container in SERVICES:
            check_stopped_cleanly(docker, container)
        docker.shell(f"{COMPOSE} logs >> ~/compose.log; {COMPOSE} down; {COMPOSE} up --wait")
        assert docker.shell("quorate get before-down").strip() == "kept"


def wait_for_health(docker: Docker, status: str, *containers: str) -> None:
    eventually(
        lambda: all(docker.inspect(container)["State"]["Health"]["Status"] == status for container in containers),
        f"{containers} are {status}",
        scaled(180),
        every_s=1,
    )


def test_image_passes_the_smoke_check_of_a_release(docker: Docker) -> None:
    docker.shell(
        "docker run --rm --interactive --entrypoint python quorate - < tests/support/installation/smoke_check.py"
    )
    # Outbound HTTPS requests need trusted CAs.
    docker.shell("docker run --rm --entrypoint test quorate -s /etc/ssl/certs/ca-certificates.crt")


def test_docker_run_serves_a_prepared_host(docker: Docker) -> None:
    run = from_guide("deploy", "docker run")
    operator = "source ~/quorate-certs/credentials/operator-admin/env.sh"
    docker.shell(f"""
        sudo() {{ "$@"; }}
        ip address add 10.0.0.1/32 dev lo
        cd
        quorate certs cluster production 10.0.0.1
        cp -r quorate-certs/hosts/10.0.0.1 .
        {from_guide("deploy", "install -D -o 2181")}
        {from_guide("deploy", "install -d -o 2181")}
        {run}
    """)
    docker.wait_until_succeeds(f"{operator}; quorate put greeting hello")
    docker.wait_until_succeeds(f"{operator}; quorate status | grep 'last backup: 2'")
    assert docker.shell("ls /var/lib/quorate-backups")
    check_process(docker, "quorate")
    read = f"{operator}; quorate get greeting | grep -x hello"
    kill_and_wait_for_restart(docker, "quorate")
    docker.wait_until_succeeds(read)
    docker.shell("docker stop quorate")
    check_stopped_cleanly(docker, "quorate")
    docker.shell(f"docker rm quorate; {run.replace('--env QUORATE_JOIN=false', '')}")
    docker.wait_until_succeeds(read)
    docker.shell("docker rm --force quorate")
