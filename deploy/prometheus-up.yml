# Prometheus configuration for a cluster started with `quorate up` in the parent directory:
#   prometheus --config.file=deploy/prometheus-up.yml --storage.tsdb.path=/tmp/prometheus

global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: quorate
    authorization: {credentials_file: ../quorate-data/observers}
    static_configs:
      - targets: ["127.0.0.1:4181", "127.0.0.1:4182", "127.0.0.1:4183"]
        labels: {cluster: local}
