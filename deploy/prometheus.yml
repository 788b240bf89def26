# Prometheus, watching the three nodes of docs/deployment.md.  Change the addresses and the cluster's name.
# A Prometheus that runs already needs the scrape config and the rule file only.

global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: quorate
    scheme: https
    # quorate certs operator prometheus --observer --days 365
    tls_config:
      ca_file: ca.pem
      cert_file: observer-prometheus.pem
      key_file: observer-prometheus.key
    # With a token, leave cert_file and key_file out.  The file holds the token alone, without a name:
    # authorization: {credentials_file: token}
    static_configs:
      - targets: ["10.0.0.1:4181", "10.0.0.2:4181", "10.0.0.3:4181"]
        labels: {cluster: production}
