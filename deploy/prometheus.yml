# Prometheus configuration for the three nodes in docs/operations/deploy.md. Adjust the addresses and the cluster name.
# For an existing Prometheus server, copy only the scrape config and the rule file.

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
    # To use a token, omit cert_file and key_file. The file must contain only the token, without a name:
    # authorization: {credentials_file: token}
    static_configs:
      - targets: ["10.0.0.1:4181", "10.0.0.2:4181", "10.0.0.3:4181"]
        labels: {cluster: production}
