#!/usr/bin/env bash
# Install the external programs that tests and benchmarks use, on Debian and Ubuntu.
# Quorate itself needs none of them. `make peers` runs this script.
#
#   zookeeper, default-jdk-headless   the server that bench/zookeeper.py measures against
#   libcurator-recipes-java           the library that most Java programs use with ZooKeeper, tested on our nodes
#   etcd-server, etcd-client          the reference server for tests and benchmarks of the etcd frontend, and etcdctl
#   nghttp2-client, curl              HTTP/2 clients; h2load is the load generator of bench/etcd.py
#   gcc, libc6-dev                    for the benchmark's load generator
#   postgresql                        the server that bench/objects.py measures against
#   mariadb-server                    with PostgreSQL, a participant in the tests of two-phase commit
#   pgbouncer                         the connection pooler in those tests
#   redis-server                      Celery's broker, and the server that bench/client.py measures redis-py on
#   chromium, chromium-headless-shell the browser for the tests of web pages
#   graphviz                          draws the architecture diagrams in `make docs-images`
#   strace                            for the test that checks the order of a node's system calls
#   prometheus                        with promtool, which tests the alerts and the configurations of deploy/
#   mmdebstrap                        builds the clean root file system for testing deploy/Containerfile
#   iproute2, jq, openssl             used by the commands in the documentation
#   bind9-dnsutils                    dig, for the tests of the DNS interface
#   haproxy                           finds its backends through the DNS interface
#   nginx                             the reverse proxy of docs/operations/reverse-proxy.md
#   systemd                           validates and runs the units in deploy/
#   fish, zsh                         shells for which the command line's completion is tested
#
# For Node.js, Kubernetes, Vault, Consul and its consumers, see scripts/install-from-conda.sh.
#
# This script is idempotent. Debian may start etcd as a system service on ports 2379 and 2380, which `quorate up`
# needs. Free them with `systemctl disable --now etcd`. Debian may also start Prometheus on port 9090,
# MariaDB on port 3306, PgBouncer on port 6432, and nginx on port 80.
set -euo pipefail

packages=(
  bind9-dnsutils chromium curl default-jdk-headless etcd-client etcd-server fish gcc graphviz haproxy iproute2 jq libc6-dev
  libcurator-recipes-java mariadb-server mmdebstrap nghttp2-client nginx openssl pgbouncer postgresql prometheus
  redis-server strace systemd zookeeper zsh
)
# Ubuntu has no headless shell, so the tests use the full browser there.
if grep -qsx ID=debian /etc/os-release; then packages+=(chromium-headless-shell); fi
# Arguments replace the list. `make wine` and `make deployment-programs` use that.
if (($#)); then packages=("$@"); fi

if ! command -v apt-get >/dev/null; then
  echo "This script requires apt-get. Install these packages manually: ${packages[*]}" >&2
  exit 1
fi

missing=()
for package in "${packages[@]}"; do
  if [[ "$(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null || true)" != installed ]]; then
    missing+=("$package")
  fi
done
if ((${#missing[@]} == 0)); then
  echo "Already installed: ${packages[*]}"
  exit 0
fi

as_root=(env)  # With `set -u`, bash 3.2 cannot expand an empty array.
if ((EUID != 0)); then
  as_root=(sudo)
fi
echo "Installing: ${missing[*]}"
"${as_root[@]}" apt-get update --quiet
"${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-install-recommends "${missing[@]}"
