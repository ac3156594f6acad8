# Scrapes Holdfast. List every node: each one reports its own GPUs.
rule_files: [/usr/share/holdfast/alerts.yml]
scrape_configs:
  - job_name: holdfast
    scrape_interval: 15s
    scheme: https
    authorization: {credentials_file: /etc/prometheus/holdfast.token} # holdfast token create --role metrics
    tls_config: {ca_file: /etc/prometheus/holdfast-ca.crt} # identity/ca.crt in any data directory
    static_configs:
      - targets: ["HOST:7400"]
