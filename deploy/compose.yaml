# A three-node cluster on one machine, for development:
#   docker compose -f deploy/compose.yaml up --build --wait
# It has neither TLS nor authentication, so its ports are published on 127.0.0.1 only.
name: quorate

x-settings: &settings
  QUORATE_CLUSTER: development
  QUORATE_MEMBERS: 0=quorate-0:3181,1=quorate-1:3181,2=quorate-2:3181
  QUORATE_DATA: /var/lib/quorate
  QUORATE_SERVICES: zookeeper,etcd
  QUORATE_LISTEN_PEER: 0.0.0.0:3181
  QUORATE_LISTEN_ADMIN: 0.0.0.0:4181
  QUORATE_LISTEN_ETCD: 0.0.0.0:2379
  QUORATE_LISTEN_ZOOKEEPER: 0.0.0.0:2181
  QUORATE_INSECURE: "true"
  QUORATE_OPTIONAL_CREDENTIALS: admin  # The status and the metrics need no token, even after `etcdctl auth enable`.

x-node: &node
  image: quorate
  pull_policy: never  # quorate-0 builds the image for all nodes.
  command: [node]
  restart: unless-stopped
  stop_grace_period: 15s
  healthcheck:
    # The image has no curl.
    test: [CMD, python3, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:4181/readyz')"]
    interval: 5s
    timeout: 5s
    start_period: 60s

services:
  quorate-0:
    <<: *node
    build: {context: .., dockerfile: deploy/Containerfile}
    environment: {<<: *settings, QUORATE_NODE: "0"}
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:2181:2181", "127.0.0.1:4181:4181"]
    volumes: ["data-0:/var/lib/quorate"]
  quorate-1:
    <<: *node
    environment: {<<: *settings, QUORATE_NODE: "1"}
    ports: ["127.0.0.1:2380:2379", "127.0.0.1:2182:2181", "127.0.0.1:4182:4181"]
    volumes: ["data-1:/var/lib/quorate"]
  quorate-2:
    <<: *node
    environment: {<<: *settings, QUORATE_NODE: "2"}
    ports: ["127.0.0.1:2381:2379", "127.0.0.1:2183:2181", "127.0.0.1:4183:4181"]
    volumes: ["data-2:/var/lib/quorate"]

volumes:
  data-0:
  data-1:
  data-2:
