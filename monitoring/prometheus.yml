# An example for Prometheus (docs/reference/monitoring.md). The targets are those of `scripts/cluster start`: replace them by the
# HTTP addresses of all your servers, as `pohmelfs status` shows them.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: pohmelfs
    static_configs:
      - targets: ["127.0.0.1:7011", "127.0.0.1:7012", "127.0.0.1:7013"]
      - targets: ["127.0.0.1:7051", "127.0.0.1:7052", "127.0.0.1:7053"]
